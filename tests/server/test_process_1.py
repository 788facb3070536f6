"""A command that is process 1 obeys signals and reaps orphans, and the units let a supervisor restart a child."""

import json
import re
import subprocess
import sys

import pytest

from tests.rules import ROOT

AS_PROCESS_1 = ["unshare", "--map-root-user", "--pid", "--kill-child"]
DOCKERFILE = (ROOT / "examples/deploy/Dockerfile").read_text()
*ENTRY_POINT, _ = json.loads(re.search(r"ENTRYPOINT (.*)", DOCKERFILE)[1])
IMPORTS = "import os, signal, subprocess, sys; from shardraft.platform.init_process import fork_if_process_1\n"
ORPHANING = """
orphan = int(subprocess.check_output("sleep 600 >&- & echo $!", shell=True))
try:
    while True:
        os.kill(orphan, signal.SIGKILL)  # This succeeds for a zombie too.
except ProcessLookupError:
    sys.exit(subprocess.call("exit 7", shell=True))
"""


def exit_code(program, prefix=AS_PROCESS_1):
    if subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("only root can create a process namespace here")
    return subprocess.call([*prefix, *ENTRY_POINT, sys.executable, "-c", IMPORTS + program], timeout=60)


def test_orphans_are_reaped_and_a_child_keeps_its_exit_code():
    assert exit_code("fork_if_process_1()" + ORPHANING) == 7


def test_a_command_without_a_handler_stops():
    assert exit_code("fork_if_process_1(); os.kill(1, signal.SIGTERM); signal.pause()") == 143


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGHUP"])
def test_a_command_receives_the_signals_that_it_handles(name):
    block = f"fork_if_process_1(); number = signal.{name}; signal.pthread_sigmask(signal.SIG_BLOCK, [number])\n"
    assert exit_code(block + "os.kill(1, number); signal.sigwait([number]); sys.exit(5)") == 5


@pytest.mark.parametrize(("prefix", "code"), [(AS_PROCESS_1, 143), ([], -15)], ids=["process 1", "under an init"])
def test_a_signal_that_arrives_while_python_starts_is_kept(prefix, code):
    command = "sys.modules['shardraft.cli.main'] = type('', (), {'main': signal.pause})\n"
    start = "os.kill(os.getpid(), signal.SIGTERM); from shardraft.__main__ import main; main()"
    assert exit_code(command + start, prefix) == code


@pytest.mark.parametrize("unit", ["shardraft-host@.service", "shardraft-gateway.service"])
def test_systemd_does_not_stop_a_service_for_one_killed_child(unit):
    assert "OOMPolicy=continue" in (ROOT / "examples/deploy" / unit).read_text().splitlines()
