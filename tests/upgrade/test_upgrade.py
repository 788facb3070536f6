"""A rolling upgrade under load, from each earlier version to the current one, loses no data."""

from __future__ import annotations

import json
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardraft.cli.main import run as command
from shardraft.levels import EXPIRY_LEVEL, FEATURE_LEVEL, TRANSACTIONS_LEVEL
from shardraft.shards.founding import is_complete
from shardraft.storage.identity_record import read_record
from shardraft.types import HostId
from tests.eventually import eventually
from tests.process.cluster import BEHIND_UNDER_LOAD_MAX, ProcessCluster
from tests.process.server_process import environment_of, python_of
from tests.upgrade.released import LEVELS

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("UPGRADE_ROUNDS", "1"))
"""How many times the hosts are upgraded from the last release and one is rolled back. ``make upgrade`` raises it."""
WRITES_BETWEEN = 30
SECONDS_MAX = 60.0
LEARNER = 101
SHORT_LOGS = f"""
[limits]
log_bytes_max = 20000
log_held_bytes_max = 20000
flush_age_ms_max = 100
copy_chunk_bytes = {16384 * ROUNDS}
copy_keep_ms = 500
log_hold_ms_max = 2000
"""
"""Limits under which a host that was down briefly needs a snapshot transfer.

The data grows with each round, and each chunk waits for the disk, so more rounds need larger chunks.
"""


class Client:
    """A process that runs ``load.py`` with the router in ``source_tree`` (None for the current version)."""

    def __init__(self, name: str, source_tree: Path | None, workloads: list[str], endpoints: list[str]) -> None:
        script = Path(__file__).with_name("load.py")
        self._process = subprocess.Popen(
            [*python_of(source_tree), str(script), name, ",".join(workloads), *endpoints],
            env=environment_of(source_tree),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._writes = 0
        self._last_line = ""
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                self._last_line = line
                if line.strip().isdecimal():
                    self._writes = int(line)

    def wait_for_more(self) -> None:
        """Wait until the client has completed ``WRITES_BETWEEN`` more writes."""
        wanted = self._writes + WRITES_BETWEEN
        eventually(lambda: self._writes >= wanted or self._process.poll() is not None, within_seconds=SECONDS_MAX)
        assert self._process.poll() is None, "the client ended"

    def result(self) -> dict[str, object]:
        """Stop the client and return its final report."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait(SECONDS_MAX) == 0
        self._reader.join()
        found: dict[str, object] = json.loads(self._last_line)
        return found

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._process.stdin.close()
        self._reader.join()


class Upgrade:
    """Three hosts and a learner that start on an earlier version, with one client of each version."""

    def __init__(self, directory: Path, released: Path, level: int, limits: str = SHORT_LOGS) -> None:
        self.cluster = ProcessCluster(directory, shards=2, learners={LEARNER: (1, 2)}, limits=limits)
        self._initial_level = level
        wanted = {
            "lock": level >= EXPIRY_LEVEL,
            "watch": level >= EXPIRY_LEVEL and limits != SHORT_LOGS,  # Short logs drop the history that a watch needs.
            "bank": level >= TRANSACTIONS_LEVEL,
        }
        self._workloads = [name for name, is_wanted in wanted.items() if is_wanted]
        self.released = released
        for process in self.cluster.processes.values():
            process.source_tree = released
        self.clients: list[Client] = []

    def begin(self) -> None:
        self.cluster.start()
        self.cluster.wait_until_ready()
        eventually(lambda: all(self.level(host) == self._initial_level for host in self.cluster.hosts))
        for name, source_tree in (("released", self.released), ("today", None)):
            self.clients.append(Client(name, source_tree, self._workloads, self.cluster.voter_endpoints))
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until all clients have made progress and no replica lags."""
        for client in self.clients:
            client.wait_for_more()
        cluster = self.cluster
        cluster.wait_until_ready(BEHIND_UNDER_LOAD_MAX, SECONDS_MAX * ROUNDS)  # Snapshots grow with each round.
        # A host that lacks only a few entries may still be waiting for a snapshot, and cannot help form a quorum.
        for shard in (1, 2):
            index = max(cluster.shard_status(host, shard).applied_index for host in cluster.hosts)
            for host in cluster.hosts:
                eventually(lambda: cluster.shard_status(host, shard).applied_index > index)  # noqa: B023

    def restart_with(self, host: HostId, source_tree: Path | None, *arguments: str, kill: bool = False) -> None:
        """Restart a host or learner from the source tree ``source_tree`` (None for the current version)."""
        process = self.cluster.processes[host]
        if kill:
            process.kill()
        else:
            assert process.stop() == 0
        process.source_tree, process.more_arguments = source_tree, arguments
        process.start()
        self.wait_for_progress()

    def level(self, host: HostId) -> int:
        """Return the feature level in use on ``host``, or 0 if it does not respond."""
        status = self.cluster.status(host)
        return 0 if status is None else status.level.in_use

    def finish(self) -> None:
        """Stop the clients, and check that every acknowledged write can be read."""
        clients, self.clients = self.clients, []
        for client in clients:
            result = client.result()
            print(f"{result['writes']} writes, {result['rounds']}, the longest gap {result['longest_gap_ms']} ms")
            assert result["wrong"] == []
            assert all(result["rounds"][workload] for workload in self._workloads)
        self.cluster.wait_until_ready()


@pytest.fixture
def upgrade(tmp_path: Path, released: Path, commit: str) -> Iterator[Upgrade]:
    with running(Upgrade(tmp_path, released, LEVELS[commit])) as upgrade:
        yield upgrade


@contextmanager
def running(upgrade: Upgrade) -> Iterator[Upgrade]:
    try:
        upgrade.begin()
        yield upgrade
    finally:
        for client in upgrade.clients:
            client.kill()
        upgrade.cluster.destroy()


@pytest.mark.timeout(600 * ROUNDS)
def test_hosts_are_upgraded_one_by_one_and_back_and_then_the_level_rises(upgrade: Upgrade, commit: str) -> None:
    cluster, released = upgrade.cluster, upgrade.released
    old_level = LEVELS[commit]
    held = ("--hold-feature-level", str(old_level))
    for _ in range(ROUNDS if commit == list(LEVELS)[-1] else 1):
        for host in cluster.hosts:
            upgrade.restart_with(host, None, *held, kill=host == 2)
        assert [upgrade.level(host) for host in cluster.hosts] == [old_level] * 3
        roll_back(upgrade, 3)
        upgrade.restart_with(3, None, *held)

    endpoints = ",".join(cluster.voter_endpoints)
    assert command(["level", "--release", "--endpoint", endpoints]) == 0
    eventually(lambda: [upgrade.level(host) for host in cluster.hosts] == [FEATURE_LEVEL] * 3)

    if old_level < FEATURE_LEVEL:  # The learner was not upgraded first, so its parents refuse it.
        cluster.processes[LEARNER].wait_for_event("connection-refused", text=f"uses feature level {FEATURE_LEVEL}")
    upgrade.restart_with(LEARNER, None)

    def founding_ids():
        return {read_record(process.data_dir).founding_id for process in cluster.processes.values()}

    eventually(lambda: all(map(is_complete, founding_ids())))
    assert len(founding_ids()) == 1

    if old_level == FEATURE_LEVEL:  # No format has changed, so a host can still return to the release.
        upgrade.restart_with(3, released)
        upgrade.finish()
        return

    upgrade.finish()
    host = cluster.processes[3]
    assert host.stop() == 0
    host.source_tree, host.more_arguments = released, ()
    host.start()
    assert host.exit_code() == 1
    assert "start the newer " in host.wait_for_event("failed")["reason"]


@pytest.mark.parametrize("commit", list(LEVELS)[-2:], ids=lambda commit: commit[:7])
def test_the_documented_upgrade_keeps_transactions_locks_and_watches(tmp_path, released, commit) -> None:
    with running(Upgrade(tmp_path, released, LEVELS[commit], limits="")) as upgrade:
        for host in (LEARNER, *upgrade.cluster.hosts):
            upgrade.restart_with(host, None)
        eventually(lambda: {upgrade.level(host) for host in upgrade.cluster.processes} == {FEATURE_LEVEL})
        upgrade.wait_for_progress()
        upgrade.finish()


def roll_back(upgrade: Upgrade, host: HostId) -> None:
    """Roll ``host`` back to the earlier version, and check that it installs a snapshot from an upgraded host."""
    cluster = upgrade.cluster
    process = cluster.processes[host]
    last_index = cluster.shard_status(host, 1).last_index
    process.kill()
    others = [other for other in cluster.hosts if other != host]
    eventually(lambda: all(cluster.shard_status(other, 1).first_index > last_index + 1 for other in others))
    process.source_tree, process.more_arguments = upgrade.released, ()
    process.start()
    process.wait_for_event("copy", what="installed a copy at index", shard=1)
    upgrade.wait_for_progress()
