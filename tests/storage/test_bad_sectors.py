"""If the disk fails a read of the state, the process logs one error line and exits."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rules import ROOT

READS_WHAT_IS_GONE = """
import os, sys, threading
from pathlib import Path
from shardraft.kv.commands import Stored
from shardraft.server.app import install_sigbus_handler
from shardraft.server.telemetry import Telemetry, log_to_stderr
from shardraft.storage.store import open_store
from tests.contracts.store_world import flush, state_at

directory = Path(sys.argv[1])
log_to_stderr("info", sys.argv[2])
store = open_store(directory, cluster_id=None, host=None)
store.recover()
flush(store, state_at(1, 50, 2), {b"%04d" % number: Stored(1, b"x" * 1000) for number in range(2000)})
install_sigbus_handler(directory / "state", Telemetry(7).last_line, 1)
os.truncate(directory / "state" / "data.mdb", 8192)

def read():
    for number in range(2000):
        store.get(1, b"%04d" % number)

if sys.argv[3] == "thread":
    threading.Thread(target=read).start()
    while True:  # As a busy loop does, which has the interpreter's lock most of the time.
        sum(range(1000))
read()
print("read all of it")
"""


@pytest.mark.parametrize(("log_format", "reader"), [("text", "main"), ("json", "thread")])
@pytest.mark.slow
def test_a_failed_read_of_the_state_exits_with_one_error_line(used: Path, log_format: str, reader: str) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", READS_WHAT_IS_GONE, str(used), log_format, reader],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=60,
        check=False,
    )
    assert (ran.returncode, ran.stdout) == (1, "")
    why = "cannot be read, since the disk fails or the file was cut off: do not start this host from it"
    reason = f"{used}/state/data.mdb {why}"
    if log_format == "json":
        said = json.loads(ran.stderr)
        assert (said["level"], said["event"], said["host"]) == ("error", "failed", 7)
        assert said["reason"].startswith(reason)
    else:
        assert " error   failed host=7 reason=" in ran.stderr
        assert reason in ran.stderr
    assert ran.stderr.count("\n") == 1
