"""The shards of a host share its memory budgets, and work for many shards is spread over turns."""

from __future__ import annotations

from itertools import count

import attrs
import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.host.control.reports import BOUNDARY_SEARCHES_MAX
from shardraft.host.disk.compaction import REVIEWED_LOGS_MAX
from shardraft.host.disk.flushing import CAPTURED_ITEMS_MAX, IMAGE_ITEMS
from shardraft.host.events import StateFlushed
from shardraft.host.reads.proofs import TURN_ASKS_MAX
from shardraft.host.splits.load import WINDOWS_MIN
from shardraft.host.timing import DUE_VOTERS_MAX, heartbeat_us_for
from shardraft.host.watches.history import FLUSH_SAVED_BYTES_MAX, SAVED_BYTES_MAX
from shardraft.host.watches.polls import FEW_SHARDS_MAX, SHARD_PACE_US
from shardraft.kv.commands import DELETE, PUT
from shardraft.requests import ChangesRequest, ChangesStatus, ShardCursor
from shardraft.requests.placement import HostReportRequest
from shardraft.requests.splits import SplitRequest
from shardraft.shards.splits import Split, encode_splits
from tests.host.cluster import Cluster, put_batch, write_request


class OneHost:
    """A host that leads ``shards`` shards."""

    def __init__(self, shards: int, **limits: int) -> None:
        self.cluster = Cluster(hosts=1, shards=shards, config=HostConfig(limits=Limits(**limits)))
        self.cluster.run(2)
        self.process = self.cluster.processes[1]
        self.host = self.process.host
        self.replicas = list(self.host.replicas.values())
        self._numbers = count(1)

    def send(self, replicas, value: bytes = b"", kind: int = PUT, keys: int = 1) -> None:
        for replica in replicas:
            number, slot = next(self._numbers), replica.machine.key_range.start or b"\0\0"
            batch = put_batch(number, {b"%s%d" % (slot, key): value for key in range(keys)})
            batch = attrs.evolve(batch, kinds=bytes([kind]) * keys, answered_below=number)
            self.cluster.send_request(self.process, write_request(number, replica.shard, batch))

    def write(self, replicas, value: bytes = b"", kind: int = PUT, keys: int = 1) -> None:
        self.send(replicas, value, kind, keys)
        self.cluster.run(0.001)


def test_log_caches_share_one_budget_that_a_busy_shard_can_use_alone() -> None:
    host = OneHost(16, host_log_cache_bytes_max=100_000)
    for _ in range(20):
        host.write(host.replicas[:1], bytes(10_000))
    assert 80_000 < host.replicas[0].log.cache_memory_bytes <= 100_000
    for _ in range(20):
        host.write(host.replicas, bytes(1_000))
    assert sum(replica.log.cache_memory_bytes for replica in host.replicas) <= 100_000 * 17 // 16
    assert host.replicas[0].history.changes_after(0).values[0] == bytes(10_000)


def test_histories_share_one_budget() -> None:
    host = OneHost(8, host_history_bytes_max=2_000)
    for _ in range(10):
        host.write(host.replicas, kind=DELETE, keys=100)
    assert [replica.history.first_revision() for replica in host.replicas] == [800] * 8
    assert host.replicas[0].history.changes_after(800).reached == 900


def test_the_longest_logs_are_compacted_at_the_limit_on_entries() -> None:
    host = OneHost(4, host_log_entries_max=100, flush_age_ms_max=200)
    for number in range(100):
        host.write(host.replicas[: 4 if number < 5 else 2])
    host.cluster.run(1)
    lengths = [replica.log.last_index - replica.log.first_index + 1 for replica in host.replicas]
    assert 50 < sum(lengths) <= 100
    assert [replica.log.first_index > 1 for replica in host.replicas] == [True, True, False, False]


def test_a_flush_and_the_compactions_after_it_take_several_turns() -> None:
    host = OneHost(200, host_log_bytes_max=10_000)
    host.write(host.replicas, bytes(100))
    host.host.flusher.want()
    assert host.host.begin_turn(host.cluster.now_us).state_batch is None
    captured = sum(replica.machine.is_flushing for replica in host.replicas)
    assert 0 < captured <= CAPTURED_ITEMS_MAX // IMAGE_ITEMS
    assert host.host.next_deadline_us <= host.cluster.now_us
    host.host.flusher.suspend(host.replicas.pop())
    while (batch := host.host.begin_turn(host.cluster.now_us).state_batch) is None:
        pass
    assert [image.state.shard for image in batch.images] == [replica.shard for replica in host.replicas]
    host.process.store.commit_state(batch)
    host.host.step(StateFlushed(host.cluster.now_us, batch.number))
    assert 0 < sum(replica.log.first_index > 1 for replica in host.replicas) <= REVIEWED_LOGS_MAX
    host.cluster.run(0.001)
    assert all(replica.log.first_index > 1 for replica in host.replicas)


def test_the_history_in_a_flush_has_one_budget() -> None:
    host = OneHost(2 * FLUSH_SAVED_BYTES_MAX // SAVED_BYTES_MAX)
    for replica in host.replicas:
        for index in range(1, 201):
            replica.machine.revision += 1
            replica.history.record_expiry(index, [bytes(1_000)])
    host.host.flusher.want()
    while (batch := host.host.begin_turn(host.cluster.now_us).state_batch) is None:
        pass
    saved = sum(len(image.state.history) for image in batch.images)
    assert FLUSH_SAVED_BYTES_MAX // 2 < saved <= FLUSH_SAVED_BYTES_MAX


def test_shards_take_turns_at_applying_once_a_turn_is_full() -> None:
    host = OneHost(3, turn_apply_bytes_max=1, apply_entries_max=1)
    host.send(host.replicas * 2)
    host.cluster.turn(host.process)
    revisions = []
    for _ in range(6):
        host.cluster.turn(host.process)
        revisions.append([replica.machine.revision for replica in host.replicas])
    assert revisions == [[1, 0, 0], [1, 1, 0], [1, 1, 1], [2, 1, 1], [2, 2, 1], [2, 2, 2]]


@pytest.mark.parametrize(("shards", "is_paced"), [(FEW_SHARDS_MAX, False), (FEW_SHARDS_MAX + 1, True)])
def test_replies_to_a_watch_of_many_shards_are_paced_and_miss_nothing(shards: int, is_paced: bool) -> None:
    host = OneHost(shards)

    def poll(request_id: int) -> None:
        cursors = [ShardCursor(each.shard, each.machine.key_range.end, each.machine.revision) for each in host.replicas]
        request = ChangesRequest(
            request_id, 1, [b""] if request_id == 100 else [], 2, tuple(cursors), 9, 900, 3_000, ()
        )
        host.cluster.send_request(host.process, request)
        host.cluster.settle()

    def changes(request_id: int) -> int | None:
        reply = host.cluster.reply_to(host.process, request_id)
        return None if reply is None else sum(len(shard.keys) for shard in reply.shards)

    poll(100)
    host.write(host.replicas[-1:])
    assert changes(100) == 1
    poll(101)
    host.write(host.replicas[:1])
    assert changes(101) == (None if is_paced else 1)
    host.write(host.replicas[:2])
    host.cluster.run(shards * SHARD_PACE_US / 1e6)
    assert changes(101) == (3 if is_paced else 1)
    poll(102)
    host.replicas[0].history._bytes_max = 1
    host.write(host.replicas[:1], kind=DELETE)
    assert host.cluster.reply_to(host.process, 102).shards[0].status is ChangesStatus.TOO_OLD


def test_a_watch_of_many_shards_does_not_report_a_shard_as_current_after_its_split() -> None:
    shards = FEW_SHARDS_MAX + 1
    host = OneHost(shards)
    cursors = [ShardCursor(each.shard, each.machine.key_range.end, each.machine.revision) for each in host.replicas]
    boundary = (int.from_bytes(cursors[1].end, "big") - 1).to_bytes(2, "big")
    host.cluster.send_request(host.process, ChangesRequest(100, 1, [b""], 2, tuple(cursors), 9, 900, 3_000, ()))
    intent = encode_splits((Split(2, 2, shards + 1, boundary),))
    host.cluster.send_request(host.process, SplitRequest(101, 2, 20_000, intent))
    host.cluster.run(0.05)
    assert host.replicas[1].machine.key_range.end == boundary
    host.write(host.replicas[:1])
    assert host.cluster.reply_to(host.process, 100).shards[1].status is ChangesStatus.WRONG_SHARD


def test_the_heartbeat_interval_grows_with_the_groups_up_to_a_third_of_the_election_timeout() -> None:
    assert [heartbeat_us_for(groups, RaftConfig()) for groups in (128, 256, 1024)] == [50_000, 100_000, 166_666]
    assert heartbeat_us_for(1024, RaftConfig(lease_ms=100)) == 166_666
    assert {voter.raft.heartbeat_us for voter in OneHost(192).replicas} == {75_000}


@pytest.mark.heavy
@pytest.mark.parametrize("seconds", [0.05, 0.1, 0.25])
def test_a_short_pause_of_a_host_starts_no_election_while_its_many_groups_become_quiescent(seconds) -> None:
    cluster = Cluster(hosts=3, shards=432)
    cluster.run(1.5)
    paused = cluster.leader_of(1)
    terms = {shard: paused.host.voters[shard].raft.term for shard in paused.host.leads()}
    for shard, voter in paused.host.voters.items():
        cluster.run(0.001 if shard in terms else 0)  # The groups become quiescent at all phases of the host's rounds.
        voter.raft.wake(cluster.now_us)
        paused.host.touch(voter)
    cluster.run(seconds)
    del cluster.processes[paused.host.host]
    cluster.run(0.39)
    for process in cluster.processes.values():
        assert {shard: process.host.voters[shard].raft.term for shard in terms} == terms


def test_timers_that_are_due_together_fire_in_several_turns() -> None:
    cluster = Cluster(hosts=1, shards=DUE_VOTERS_MAX + 2)
    process = cluster.processes[1]
    cluster.turn(process)
    cluster.now_us += 3_600_000_000
    deadlines = process.host._deadlines
    assert [len(deadlines.take_due(cluster.now_us)) for _ in range(3)] == [DUE_VOTERS_MAX, 2, 0]


def test_proofs_for_many_shards_are_requested_in_several_turns() -> None:
    host = OneHost(TURN_ASKS_MAX + 2)
    now_us, proofs, proved = host.cluster.now_us, host.host.proofs, []
    for replica in host.replicas:
        proofs.keep_fresh(replica, 1_000_000, now_us)
    for _ in range(2):
        assert host.host.next_deadline_us <= now_us
        host.cluster.turn(host.process)
        proved.append(sum(proofs.age_us(replica, now_us) is not None for replica in host.replicas))
    assert proved == [TURN_ASKS_MAX, TURN_ASKS_MAX + 2]


def test_a_report_searches_split_boundaries_only_for_the_busiest_shards() -> None:
    host = OneHost(BOUNDARY_SEARCHES_MAX + 2)
    loads = [voter.load for voter in host.host.voters.values()]
    for window in range(WINDOWS_MIN + 2):
        for rank, load in enumerate(loads):
            for number in range(200 + rank):
                load.record([bytes([37 * number % 256, 0, 0, 0])])
        now_us = host.cluster.now_us + window * 1000 * host.host.config.planner.load_window_ms
        host.host.reporter.report_requested(1, HostReportRequest(1, 1), now_us)
    # The two shards with the lowest load found their candidates one window later than the others.
    assert [bool(load.boundary) for load in loads] == [False] * 2 + [True] * BOUNDARY_SEARCHES_MAX
