"""Logs are compacted at their limits, but retain entries for replicas that would otherwise need a snapshot.

See docs/protocol/log.md, "Compaction".
"""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.host.messages import SnapshotDelegation
from shardraft.host.turn import SnapshotLogEvent
from shardraft.raft.log import RaftLog
from tests.host.cluster import Cluster, Process, put_batch, write_request
from tests.host.test_host import SHARD, key_of, put

LIMITS = Limits(log_bytes_max=8_000, log_held_bytes_max=40_000, log_hold_ms_max=30_000, flush_age_ms_max=100)


class LaggingFollower:
    """Three hosts with one shard. ``slow`` is the follower that lags behind, and ``log`` is the leader's log."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        self.cluster = Cluster(shards=1, config=HostConfig(limits=limits))
        self.cluster.run(3)
        self.leader = self.cluster.leader_of(SHARD)
        self.slow = next(p for p in self.cluster.processes.values() if p is not self.leader)
        self.log: RaftLog = self.leader.host.voters[SHARD].log
        self.written = 0

    def write(self, count: int) -> None:
        """Write ``count`` entries of about 300 bytes, at ten per second."""
        for _ in range(count):
            self.written += 1
            put(self.cluster, self.leader, self.written, b"k%d" % (self.written % 50), b"v" * 200)
            self.cluster.run(0.1)

    def write_until_log_holds(self, log_bytes: int) -> None:
        while self.log.log_bytes < log_bytes:
            first_index = self.log.first_index
            self.write(1)
            assert self.log.first_index == first_index, "the log is held"

    def caught_up(self) -> bool:
        return self.slow.host.voters[SHARD].log.last_index == self.log.last_index

    def leave(self) -> None:
        """Remove the slow follower from the cluster, as if its host were down."""
        del self.cluster.processes[self.slow.host.host]

    def come_back(self) -> None:
        self.slow.start(self.cluster.now_us)
        self.cluster.processes[self.slow.host.host] = self.slow

    @property
    def snapshots_installed(self) -> int:
        return count_events(self.slow, "installed a copy")


def count_events(process: Process, what: str) -> int:
    """Return how many of the host's snapshot log events contain the text ``what``."""
    return sum(1 for event in process.log_events if isinstance(event, SnapshotLogEvent) and what in event.what)


@pytest.mark.heavy
def test_a_follower_with_a_slow_disk_catches_up_from_the_log() -> None:
    scenario = LaggingFollower()
    scenario.slow.is_syncing = False
    scenario.write_until_log_holds(36_000)
    scenario.slow.is_syncing = True
    scenario.cluster.sync(scenario.slow)
    scenario.write(5)
    assert scenario.caught_up()
    assert scenario.snapshots_installed == 0
    assert scenario.log.log_bytes <= LIMITS.log_bytes_max, "nobody needs the others any more"


@pytest.mark.heavy
def test_a_follower_that_was_briefly_down_needs_no_snapshot() -> None:
    scenario = LaggingFollower()
    scenario.leave()
    scenario.write_until_log_holds(36_000)
    scenario.come_back()
    scenario.write(5)
    assert scenario.caught_up()
    assert scenario.snapshots_installed == 0


@pytest.mark.heavy
def test_entries_are_retained_up_to_the_limit_and_the_dropped_follower_is_logged_once() -> None:
    scenario = LaggingFollower()
    scenario.slow.is_syncing = False
    scenario.write_until_log_holds(39_000)
    scenario.write(200)
    assert scenario.log.first_index > 1
    assert 40_000 - 8_000 <= scenario.log.log_bytes <= 40_500
    assert count_events(scenario.leader, "the follower is at 1") == 1


def test_no_entries_are_retained_for_a_follower_that_is_silent_for_too_long() -> None:
    scenario = LaggingFollower(Limits(log_bytes_max=8_000, log_hold_ms_max=5_000, flush_age_ms_max=100))
    scenario.leave()
    scenario.write(48)  # Each write takes 100 ms. The follower's last reply may be 166 ms older than the first write.
    assert scenario.log.first_index == 1
    scenario.write(3)
    assert scenario.log.log_bytes <= 8_000
    scenario.come_back()
    scenario.write(20)
    assert scenario.caught_up()
    assert scenario.snapshots_installed == 1


@pytest.mark.heavy
def test_retained_entries_never_exceed_the_log_limit_of_the_host() -> None:
    scenario = LaggingFollower(Limits(log_bytes_max=8_000, host_log_bytes_max=20_000, flush_age_ms_max=100))
    scenario.slow.is_syncing = False
    scenario.write(200)
    assert 20_000 - 8_000 <= scenario.log.log_bytes <= 21_000


@pytest.mark.heavy
def test_a_log_with_retained_entries_is_not_compacted_entry_by_entry() -> None:
    """The slow follower acknowledges one entry at a time, and stays a constant distance behind the leader."""
    scenario = LaggingFollower()
    scenario.slow.is_syncing = False
    scenario.write(60)
    compactions = []
    compact = scenario.leader.host.compaction._compact
    scenario.leader.host.compaction._compact = lambda cut: (compactions.append(cut), compact(cut))[0]  # type: ignore[func-returns-value]
    for _ in range(60):
        oldest = scenario.slow.unsynced.pop(0)
        scenario.slow.unsynced, later = [oldest], scenario.slow.unsynced
        scenario.cluster.sync(scenario.slow)
        scenario.slow.unsynced = later
        scenario.write(1)
    assert 1 <= len(compactions) <= 20


@pytest.mark.heavy
@pytest.mark.parametrize("from_the_leader", [True, False])
def test_entries_are_retained_during_a_snapshot_transfer_and_until_the_target_catches_up(from_the_leader: bool) -> None:
    """``log_held_bytes_max``, the limit for a follower that only lags, does not apply during that time."""
    limits = Limits(
        log_bytes_max=8_000,
        log_held_bytes_max=20_000,
        flush_age_ms_max=100,
        snapshot_bytes_per_second_max=2_000,
        snapshot_chunks_in_flight_max=1,
    )
    scenario = LaggingFollower(limits)
    scenario.cluster.loses = lambda source, target, message: from_the_leader and isinstance(message, SnapshotDelegation)
    scenario.leave()
    scenario.write(150)
    scenario.come_back()
    longest = 0
    for _ in range(400):
        scenario.write(1)
        if scenario.snapshots_installed:
            break
        longest = max(longest, scenario.log.log_bytes)
    assert longest > 20_000
    scenario.write(20)
    assert scenario.caught_up()
    assert scenario.snapshots_installed == 1
    kept = "the leader's snapshot is kept for a while, and so is what follows it"
    assert (scenario.log.log_bytes > 20_000) is from_the_leader, kept
    scenario.write(100)
    assert scenario.log.log_bytes <= 8_000


def test_the_largest_logs_are_compacted_to_stay_within_the_log_limit_of_the_host() -> None:
    limits = Limits(log_bytes_max=20_000, host_log_bytes_max=16_000, flush_age_ms_max=100)
    cluster = Cluster(hosts=1, shards=2, config=HostConfig(limits=limits))
    cluster.run(3)
    host = cluster.leader_of(SHARD).host
    quiet, busy = (host.replicas[shard] for shard in sorted(host.replicas))
    for request_id in range(1, 300):
        shard = quiet.shard if request_id <= 20 else busy.shard
        batch = put_batch(request_id, {key_of(cluster, b"k%d" % request_id, shard): b"v" * 200})
        cluster.send_request(cluster.leader_of(shard), write_request(request_id, shard, batch))
        cluster.settle()
    cluster.run(1)
    assert quiet.log.first_index == 1, "a small log is left alone"
    assert busy.log.first_index > 1
    assert quiet.log.log_bytes + busy.log.log_bytes <= limits.host_log_bytes_max


@pytest.mark.parametrize(
    ("logs_bytes", "each_max", "retained_bytes_max"),
    [
        ([], 64, 100),
        ([50, 50], 64, 100),
        ([60, 60], 50, 50),
        ([10, 100], 64, 90),
        ([10, 10, 100, 100], 40, 40),
        ([0] * 99 + [101], 64, 100),
        ([2] * 100, 1, 1),
    ],
)
def test_the_space_that_small_logs_leave_unused_is_shared_evenly(
    logs_bytes: list[int], each_max: int, retained_bytes_max: int
) -> None:
    config = HostConfig(limits=Limits(log_bytes_max=64, host_log_bytes_max=100))
    compaction = Cluster(hosts=1, shards=1, config=config).processes[1].host.compaction
    compaction.share_space(logs_bytes)
    assert (compaction.log_bytes_max, compaction.retained_bytes_max) == (each_max, retained_bytes_max)
    compaction.share_space([])
    assert compaction.log_bytes_max == 64, "what was scarce is not so for ever"
