"""The adapters' descriptions of their systems, their hand-written codecs and parsers, and the slow disk."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.rows import Cluster
from bench.profile_puts import stacks_by_thread
from bench.systems import all_systems, find_system
from bench.systems import etcd_messages as messages
from bench.systems.etcd import etcd_program, etcd_version
from bench.systems.slow_sync import SlowDisk


def test_every_system_reports_its_durability_guarantee_and_missing_dependencies() -> None:
    for name, system in all_systems().items():
        assert system.name == name
        assert system.promise
        assert system.promise_in_full.endswith(".")
        assert system.subject(Cluster())
        assert system.missing() is None or "installed" in (system.missing() or "")


def test_systems_that_do_not_sync_each_write_report_it_in_their_guarantee() -> None:
    silent = {name for name, system in all_systems().items() if "no fsync" in system.promise}
    assert silent == {"nats", "pysyncobj", "pysyncobj-at-once"}
    assert find_system("redis").promise == "fsync on the primary alone"


def test_the_subject_of_shardraft_names_hosts_shards_learners_and_delay() -> None:
    subject = find_system("shardraft").subject(Cluster(members=1, shards=64, readers=2, sync_delay_ms=5))
    assert subject == "1 host, 64 shards, 2 learners, 5 ms added to each sync"


def test_an_etcd_put_is_encoded_as_protobuf() -> None:
    assert messages.put_request(b"k", b"v" * 200) == b"\x0a\x01k\x12\xc8\x01" + b"v" * 200


def test_etcd_gets_and_ranges_are_encoded_as_protobuf() -> None:
    assert messages.get_request(b"k") == b"\x0a\x01k"
    assert messages.get_request(b"k", serializable=True) == b"\x0a\x01k\x38\x01"
    assert messages.range_request(b"", 300) == b"\x0a\x01\x00\x12\x01\x00\x18\xac\x02"
    assert messages.txn_request([b"\x0a\x01k"], puts=False) == b"\x12\x05\x0a\x03\x0a\x01k"


def test_etcd_responses_are_decoded() -> None:
    entry = b"\x0a\x01k\x10\x05\x2a\x01v"
    answer = b"\x0a\x02\x18\x07\x12" + bytes([len(entry)]) + entry + b"\x20\x01"
    assert messages.read_entries(answer) == [(b"k", b"v")]
    response = b"\x0a" + bytes([len(answer)]) + answer
    txn = b"\x10\x01\x1a" + bytes([len(response)]) + response + b"\x1a\x02\x0a\x00"
    assert messages.read_txn_entries(txn) == [[(b"k", b"v")], []]
    status = b"\x0a\x05\x10\x81\x01\x18\x09\x12\x033.5\x20\x81\x01"
    assert messages.read_status(status) == messages.EtcdStatus(member=129, leader=129, revision=9)
    with pytest.raises(ValueError, match="field 1 is of a kind"):
        messages.read_entries(b"\x09" + bytes(8))


def test_stacks_are_counted_once_per_function_and_thread() -> None:
    text = """thread (1): Main;run (a/b.py:3);run (a/b.py:9);put (c.py:1) 5
thread (1): Main;run (a/b.py:4) 2
thread (2): disk;sync (d.py:7) 1"""
    found = stacks_by_thread(text)
    assert found["Main"] == (7, {"run (a/b.py)": 7, "put (c.py)": 5})
    assert found["disk"] == (1, {"sync (d.py)": 1})


SYNCING = """
import os, sys, time
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | int(sys.argv[2]))
begun = time.monotonic()
exec(sys.argv[3])
print(time.monotonic() - begun)
"""


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("cc") is None, reason="the slower disk is made by a C compiler")
@pytest.mark.parametrize(
    ("flags", "call", "is_slow"),
    [
        (os.O_DSYNC, "os.pwritev(fd, [b'a', b'b'], 0)", True),
        (os.O_DSYNC, "os.pwrite(fd, b'a', 0)", True),
        (0, "os.fdatasync(fd)", True),
        (0, "os.fsync(fd)", True),
        (0, "os.pwritev(fd, [b'a'], 0, os.RWF_DSYNC)", True),
        (0, "os.pwrite(fd, b'a', 0)", False),
    ],
)
@pytest.mark.slow
def test_the_slow_disk_delays_only_syncs_and_synchronous_writes(
    tmp_path: Path, flags: int, call: str, is_slow: bool
) -> None:
    command = [
        *SlowDisk(tmp_path, 1_500).wrapper,
        sys.executable,
        "-c",
        SYNCING,
        str(tmp_path / "file"),
        str(flags),
        call,
    ]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (float(ran.stdout) >= 1.5) is is_slow
    assert (tmp_path / "file").exists()


@pytest.mark.parametrize("given", [".", "etcd"])
def test_etcd_bin_selects_the_program_and_never_falls_back_to_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ETCD_BIN", given)
    with pytest.raises(SystemExit, match="ETCD_BIN"):
        etcd_program()
    program = tmp_path / "etcd"
    program.write_text("#!/bin/sh\necho etcd Version: 3.9.99\n")
    program.chmod(0o755)
    assert (etcd_program(), etcd_version()) == (str(program), "3.9.99")
