"""A rolling upgrade under load, from the versions that can run beside this one, loses no data."""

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
from shardraft.levels import FEATURE_LEVEL, LEVEL_MIN
from shardraft.types import HostId
from tests.eventually import eventually
from tests.process.cluster import BEHIND_UNDER_LOAD_MAX, ProcessCluster
from tests.process.server_process import environment_of, python_of
from tests.upgrade.conftest import ROLLING, versions

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("UPGRADE_ROUNDS", "1"))
"""How many times the cluster is upgraded from the last release and rolled back. ``make upgrade`` raises it."""
WRITES_BETWEEN = 30
SECONDS_MAX = 120.0
LEARNER = 101
SHORT_LOGS = f"""
[limits]
log_bytes_max = 20000
log_held_bytes_max = 20000
flush_age_ms_max = 100
snapshot_chunk_bytes = {16384 * ROUNDS}
snapshot_keep_ms = 500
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
    """Three hosts and a learner that start on an earlier version, with one client of each version.

    If ``level`` is below ``LEVEL_MIN``, the hosts start with a hold there, and only the earlier client starts.
    """

    def __init__(self, directory: Path, released: Path, level: int = LEVEL_MIN, limits: str = "") -> None:
        self.cluster = ProcessCluster(directory, shards=2, learners={LEARNER: (1, 2)}, limits=limits)
        self._initial_level = level
        # Short logs drop the history that a watch needs.
        self._workloads = ["lock", "bank"] if limits == SHORT_LOGS else ["lock", "watch", "bank"]
        self.released = released
        for process in self.cluster.processes.values():
            process.source_tree = released
        for host in self.cluster.hosts if level < LEVEL_MIN else ():
            self.cluster.processes[host].more_arguments = (f"--hold-feature-level={level}",)
        self.clients: list[Client] = []

    def begin(self) -> None:
        self.cluster.start()
        self.cluster.wait_until_ready()
        eventually(lambda: all(self.level(host) == self._initial_level for host in self.cluster.hosts))
        self.start_client(self.released)
        if self._initial_level >= LEVEL_MIN:
            self.start_client(None)
        self.wait_for_progress()

    def start_client(self, source_tree: Path | None) -> None:
        name = "today" if source_tree is None else "released"
        self.clients.append(Client(name, source_tree, self._workloads, self.cluster.voter_endpoints))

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

    def restart_with(self, host: HostId, source_tree: Path | None, *, kill: bool = False) -> None:
        """Restart a host or learner from the source tree ``source_tree`` (None for the current version)."""
        process = self.cluster.processes[host]
        if kill:
            process.kill()
        else:
            assert process.stop() == 0
        process.source_tree = source_tree
        process.start()
        self.wait_for_progress()

    def level(self, host: HostId) -> int:
        """Return the feature level in use on ``host``, or 0 if it does not respond."""
        status = self.cluster.status(host)
        return 0 if status is None else status.level.in_use

    def await_level(self, level: int) -> None:
        """Wait until all hosts and the learner use ``level``."""
        eventually(lambda: set(map(self.level, self.cluster.processes)) == {level}, within_seconds=SECONDS_MAX)

    def command(self, *words: str) -> int:
        return command([*words, "--endpoint", ",".join(self.cluster.voter_endpoints), "--timeout=60"])

    def finish(self) -> None:
        """Stop the clients, and check that every acknowledged write can be read."""
        clients, self.clients = self.clients, []
        for client in clients:
            result = client.result()
            print(f"{result['writes']} writes, {result['rounds']}, the longest gap {result['longest_gap_ms']} ms")
            assert result["wrong"] == []
            assert all(result["rounds"].values())
        self.cluster.wait_until_ready()

    def destroy(self) -> None:
        for client in self.clients:
            client.kill()
        self.cluster.destroy()


@contextmanager
def running(upgrade: Upgrade) -> Iterator[Upgrade]:
    try:
        upgrade.begin()
        yield upgrade
    finally:
        upgrade.destroy()


@pytest.mark.timeout(600 * ROUNDS)
@versions(*ROLLING)
def test_a_cluster_rolls_forward_and_back_while_it_holds_its_level_and_then_the_level_rises(
    tmp_path, released, version
):
    with running(Upgrade(tmp_path, released, limits=SHORT_LOGS)) as upgrade:
        cluster = upgrade.cluster
        assert upgrade.command("level", f"--hold={LEVEL_MIN}") == 0
        for _ in range(ROUNDS if version == ROLLING[-1] else 1):
            for host in (LEARNER, *cluster.hosts):
                upgrade.restart_with(host, None, kill=host == 2)
            upgrade.await_level(LEVEL_MIN)
            roll_back(upgrade, 3)
            for host in (2, 1, LEARNER):
                upgrade.restart_with(host, released, kill=host == 1)
        for host in cluster.hosts:
            upgrade.restart_with(host, None)
        upgrade.await_level(LEVEL_MIN)

        assert upgrade.command("level", "--release") == 0
        # The learner was not upgraded first, so its parents refuse it.
        cluster.processes[LEARNER].wait_for_event("connection-refused", text=f"uses feature level {FEATURE_LEVEL}")
        upgrade.restart_with(LEARNER, None)
        upgrade.await_level(FEATURE_LEVEL)
        upgrade.finish()

        host = cluster.processes[3]
        assert host.stop() == 0
        host.source_tree = released
        host.start()
        assert host.exit_code() == 1
        assert "start the newer " in host.wait_for_event("failed")["reason"]


@versions(*ROLLING)
def test_an_upgrade_without_a_hold_keeps_transactions_locks_and_watches(tmp_path, released):
    with running(Upgrade(tmp_path, released)) as upgrade:
        for host in (LEARNER, *upgrade.cluster.hosts):
            upgrade.restart_with(host, None)
        upgrade.await_level(FEATURE_LEVEL)
        upgrade.wait_for_progress()
        upgrade.finish()


@versions(ROLLING[-1])
def test_the_first_upgraded_host_overrides_a_hold_below_the_lowest_level(tmp_path, released):
    hold = LEVEL_MIN - 1
    with running(Upgrade(tmp_path, released, hold)) as upgrade:
        upgrade.restart_with(LEARNER, None)
        assert [upgrade.level(host) for host in upgrade.cluster.hosts] == [hold] * 3
        for host in upgrade.cluster.hosts:
            upgrade.restart_with(host, None)
            upgrade.await_level(LEVEL_MIN)
        upgrade.start_client(None)
        upgrade.restart_with(1, released)
        upgrade.finish()


def roll_back(upgrade: Upgrade, host: HostId) -> None:
    """Roll ``host`` back to the earlier version, and check that it installs a snapshot from an upgraded host."""
    cluster = upgrade.cluster
    process = cluster.processes[host]
    last_index = cluster.shard_status(host, 1).last_index
    process.kill()
    others = [other for other in cluster.hosts if other != host]
    eventually(lambda: all(cluster.shard_status(other, 1).first_index > last_index + 1 for other in others))
    process.source_tree = upgrade.released
    process.start()
    process.wait_for_event("copy", what="installed a copy at index", shard=1)
    upgrade.wait_for_progress()
