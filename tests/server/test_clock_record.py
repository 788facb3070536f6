"""The record by which a local store counts the time while it is closed."""

import json
import shutil
from types import SimpleNamespace

import pytest

from shardraft.server.startup import clock_record
from shardraft.server.startup.clock_record import FILE_NAME, STEP_US_MIN, ClockRecord, announce_start
from shardraft.storage.identity import create_data_directory
from shardraft.storage.store import open_store
from shardraft.types import Identity
from tests.rules import ROOT

SECOND = 1_000_000
SAMPLE = ROOT / "tests/formats/clock-1.json"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """The clocks at the moment when the sample was written."""
    clocks = SimpleNamespace(boot="first", boot_us=5000 * SECOND, wall_us=1_800_000_000 * SECOND, namespace_us=0)
    monkeypatch.setattr(clock_record, "boot_id", lambda: clocks.boot)
    monkeypatch.setattr(clock_record, "namespace_offset_us", lambda: clocks.namespace_us)
    monkeypatch.setattr(clock_record, "now_us", lambda: clocks.boot_us + clocks.namespace_us)
    monkeypatch.setattr(clock_record, "time", SimpleNamespace(time_ns=lambda: 1000 * clocks.wall_us))
    shutil.copy(SAMPLE, tmp_path / FILE_NAME)
    return clocks


def record(path, incarnation=8, cluster=b"c" * 16):
    return ClockRecord(path, Identity(cluster, 1, incarnation, 0))


def log_seconds(path, **identity):
    offsets_us = record(path, **identity).read_offsets()
    return {shard: (clock_record.now_us() + offset_us) / SECOND for shard, offset_us in offsets_us.items()}


@pytest.mark.parametrize(
    ("boot", "boot_seconds", "wall_seconds", "elapsed"),
    [
        ("first", 60, 60, 60),
        ("first", 60, 86_400, 60),
        ("first", 60, -86_400, 60),
        ("first", -60, 60, 0),  # A virtual machine was reset to a snapshot.
        ("second", -4000, 300, 300),
        ("second", 9000, 300, 300),
        ("second", -4000, -300, 0),
        ("", 60, 86_400, 60),
        ("", -4000, 300, 300),
    ],
)
def test_the_time_of_day_counts_only_across_a_reboot(tmp_path, machine, boot, boot_seconds, wall_seconds, elapsed):
    machine.boot = boot
    machine.boot_us += boot_seconds * SECOND
    machine.wall_us += wall_seconds * SECOND
    assert log_seconds(tmp_path) == {1: 900 + elapsed, 2: 40 + elapsed}


def test_the_time_namespace_of_a_container_is_no_elapsed_time(tmp_path, machine):
    machine.namespace_us = 86_400 * SECOND
    assert log_seconds(tmp_path) == {1: 900, 2: 40}


def test_a_step_while_the_host_runs_does_not_count_after_a_reboot(tmp_path, machine):
    running = record(tmp_path, incarnation=7)
    offsets_us = {1: 900 * SECOND - machine.boot_us, 2: 40 * SECOND - machine.boot_us}
    running.update(offsets_us)
    machine.wall_us += STEP_US_MIN - 1
    running.update(offsets_us)
    assert json.loads((tmp_path / FILE_NAME).read_text()) == json.loads(SAMPLE.read_text())
    machine.wall_us += 86_400 * SECOND
    running.update(offsets_us)
    machine.boot = "second"
    machine.wall_us += 10 * SECOND
    assert log_seconds(tmp_path) == {1: 910, 2: 50}


@pytest.mark.parametrize("identity", [{"incarnation": 9}, {"incarnation": 7}, {"cluster": b"r" * 16}])
def test_only_the_record_of_the_previous_run_is_used(tmp_path, machine, identity):
    assert log_seconds(tmp_path, **identity) == {}


@pytest.mark.parametrize(
    ("starts", "is_used"),
    [
        ("killed killed", True),
        ("announced killed announced", True),
        ("older", False),
        ("announced older", False),
        ("killed older killed", False),
    ],
)
def test_the_record_survives_interrupted_starts_but_no_run_of_an_older_version(tmp_path, machine, starts, is_used):
    path = tmp_path / "host"
    create_data_directory(path, b"c" * 16, 1, incarnation=7)
    shutil.copy(SAMPLE, path / FILE_NAME)
    for start in [*starts.split(), "killed"]:
        nonce = None if start == "older" else announce_start(path)
        if start != "announced":
            store = open_store(path, cluster_id=None, host=1, boot_nonce=nonce)
            incarnation = store.recover().identity.incarnation
            store.close()
    assert log_seconds(path, incarnation=incarnation) == ({1: 900, 2: 40} if is_used else {})


@pytest.mark.parametrize(
    ("old", "new"), [("{", "["), ('t": 1', 't": 2'), ("900000000", "9" * 30), ("900000000", "1.5"), ("boot_us", "x")]
)
def test_a_damaged_record_is_ignored(tmp_path, machine, old, new):
    (tmp_path / FILE_NAME).write_text(SAMPLE.read_text().replace(old, new))
    assert log_seconds(tmp_path) == {}
