"""Automatic splits with real hosts and their placement coordinator, from writes through host reports to the split."""

from __future__ import annotations

from itertools import combinations, count
from random import Random

import attrs
import pytest

from shardraft.config import HostConfig, Limits, PlannerConfig
from shardraft.host.events import DiskSpace
from shardraft.host.splits.measuring import HALF_SHARE_MIN, MEASURED_KEYS_MAX
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT, PUT_EXPIRING, with_ttl
from shardraft.kv.records import HEADER_BYTES
from shardraft.kv.splits import CANCEL, SplitStep, encode_split_step
from shardraft.placement.maps import map_of, map_to_push
from shardraft.placement.planner import describe, plan
from shardraft.placement.splits import finishing_request, starting_request
from shardraft.placement.state import state_of
from shardraft.raft.entry import EntryKind
from shardraft.requests import Consistency, ReadRequest
from shardraft.requests.admin import CompactRequest
from shardraft.requests.placement import HostReportRequest, PushMapRequest
from shardraft.shards.keyspace import Partitioning
from shardraft.shards.lineage import SMALL_GAP
from shardraft.shards.marks import MarkKind
from tests.host.cluster import Cluster, put_batch, write_request
from tests.host.transacting import batch_of

ROW_BYTES = 100
BOTH = pytest.mark.parametrize("partitioning", list(Partitioning))


def names(number, prefix=b""):
    return [prefix + b"%05d" % each for each in range(number)]


class Planned:
    def __init__(self, partitioning=Partitioning.RANGE, hosts=1, shards=1, reshaping=True, **planner):
        config = HostConfig(planner=PlannerConfig(settle_ms=0, **planner), limits=Limits(flush_age_ms_max=200))
        self.cluster = Cluster(hosts, shards, config, partitioning=partitioning)
        self.sequences = count(1)
        for process in self.cluster.processes.values():
            process.store.size_bytes = 1 << 40  # The simulated store reports its usage only if it has a size.
        for pair in combinations(self.cluster.processes, 2):
            self.cluster.connect(*pair)
        self.cluster.run(3)
        if reshaping:
            shard_map = map_to_push(self.host_reports(), (MarkKind.RESHAPE, 0, 1))
            for process in self.cluster.processes.values():
                self.send_request(process, PushMapRequest(1, shard_map))

    def send_request(self, process, request):
        process.replies.clear()
        self.cluster.send_request(process, request)
        self.cluster.settle()
        return process.replies[-1] if process.replies else None

    def host_reports(self):
        for process in self.cluster.processes.values():
            process.host.step(DiskSpace(self.cluster.now_us, process.store.disk_usage()))
        return [self.send_request(process, HostReportRequest(1)) for process in self.cluster.processes.values()]

    def shards(self):
        return state_of(self.host_reports()).shards

    def put(self, user_keys):
        """Write ``user_keys``, with values that make each row exactly ``ROW_BYTES`` long."""
        shard_map, by_shard = map_of(self.host_reports()), {}
        for shard, key in map(shard_map.locate, user_keys):
            by_shard.setdefault(shard.shard, {})[key] = b"v" * (ROW_BYTES - HEADER_BYTES - len(key))
        for shard, items in by_shard.items():
            batch = put_batch(1, items, session=b"%016d" % next(self.sequences))
            assert self.send_request(self.cluster.leader_of(shard), write_request(1, shard, batch)).result
        self.cluster.run(0.3)

    def write(self, kind, keys, value=b""):
        """Apply one operation to each of ``keys``, which must be in shard 1, without waiting for a flush."""
        batch = batch_of(1, [(kind, key, value, ANY_REVISION) for key in keys], cross_shard=False)
        batch = attrs.evolve(batch, session=b"%016d" % next(self.sequences))
        assert self.send_request(self.cluster.leader_of(1), write_request(1, 1, batch)).result

    def size(self):
        return sum(shard.size_bytes for shard in self.shards())

    def get(self, key):
        shard = map_of(self.host_reports()).shard_of(key).shard
        self.send_request(
            self.cluster.leader_of(shard), ReadRequest(1, shard, 1, 1000, Consistency.LINEARIZABLE, [key])
        )

    def coordinate(self, rounds):
        for _ in range(rounds):
            decision = self.cluster.leader_of(1).host.reporter.coordinator.decide(
                self.host_reports(), self.cluster.now_us
            )
            for host, request in [*decision.splits, *[(move.leader, move.request) for move in decision.moves]]:
                self.send_request(self.cluster.processes[host], request)
            self.cluster.run(0.5)

    def record_split(self, boundary):
        self.send_request(self.cluster.leader_of(1), starting_request(self.host_reports(), 1, boundary, 2000))
        self.cluster.run(0.1)

    def plan(self):
        return "\n".join(map(describe, plan(state_of(self.host_reports()))))


@pytest.mark.heavy
@BOTH
def test_a_large_shard_is_split_until_all_parts_are_small_enough(partitioning):
    planned = Planned(partitioning, hosts=3, split_bytes=300 * ROW_BYTES)
    planned.put(names(1000))
    planned.coordinate(20)
    sizes = [shard.size_bytes for shard in planned.shards()]
    assert sizes == pytest.approx([250 * ROW_BYTES] * 4, rel=0.1)
    assert all(shard.together_ms for shard in planned.shards())
    planned.cluster.now_us += 1000 * PlannerConfig().split_cooldown_ms
    assert not any(report.together_ms for reply in planned.host_reports() for report in reply.replicas)


@pytest.mark.heavy
def test_many_oversized_shards_are_measured_in_turns():
    planned, keys = Planned(Partitioning.HASH, shards=4, split_bytes=100 * ROW_BYTES), names(3 * MEASURED_KEYS_MAX // 2)
    planned.put(keys)  # Three of the four exact samples reach the limit.
    by_size = sorted(planned.shards(), key=lambda shard: shard.size_bytes)
    assert [bool(shard.middle) for shard in by_size] == [False, True, True, True]
    assert all(shard.middle and shard.measured_bytes == shard.size_bytes for shard in planned.shards())
    planned.put(names(100, b"more"))
    assert sum(shard.measured_bytes == shard.size_bytes for shard in planned.shards()) == 3
    assert all(shard.measured_bytes == shard.size_bytes for shard in planned.shards())


def test_nothing_is_measured_or_split_while_reshaping_is_off():
    planned = Planned(reshaping=False, split_bytes=ROW_BYTES)
    planned.put(names(3000))
    planned.coordinate(4)
    assert [shard.measured_bytes for shard in planned.shards()] == [0]


@pytest.mark.heavy
@pytest.mark.parametrize(("partitioning", "boundary"), [(Partitioning.RANGE, b"03"), (Partitioning.HASH, b"\1\x80")])
def test_uneven_halves_have_their_own_sizes(partitioning, boundary):
    planned = Planned(partitioning)
    planned.put(names(4000))
    planned.put(names(8000)[4000:])
    planned.record_split(boundary)
    planned.coordinate(5)
    assert [shard.size_bytes for shard in planned.shards()] == pytest.approx([300_000, 500_000], rel=0.03)


@pytest.mark.parametrize(("others", "shards"), [(100 // HALF_SHARE_MIN - 1, 1), (100 // HALF_SHARE_MIN, 2)])
def test_keys_next_to_a_large_tag_are_split_off_only_if_they_are_a_large_enough_share(others, shards):
    planned = Planned(split_bytes=100 * ROW_BYTES)
    planned.put(names(others) + names(200, b"{tag}"))
    planned.coordinate(8)
    assert len(planned.shards()) == shards
    assert "cannot be divided" in planned.plan()


def test_deletes_and_expiry_reduce_the_size_before_and_after_a_flush():
    planned, keys = Planned(reshaping=False), names(4000)
    planned.put(keys)
    planned.write(DELETE, keys[:500])
    assert planned.size() == pytest.approx(3500 * ROW_BYTES, rel=0.01)
    planned.write(PUT_EXPIRING, keys[500:1000], with_ttl(1000, b"v" * (ROW_BYTES - HEADER_BYTES - 13)))
    assert planned.size() == pytest.approx(3500 * ROW_BYTES, rel=0.01)
    planned.cluster.run(3)
    assert planned.size() == pytest.approx(3000 * ROW_BYTES, rel=0.01)


@BOTH
@pytest.mark.heavy
def test_the_size_does_not_jump_at_flushes_measurements_and_splits(partitioning):
    planned, keys = Planned(partitioning, hosts=3, split_bytes=5000 * ROW_BYTES), names(8000)
    for end in range(1000, 8001, 1000):
        planned.put(keys[end - 1000 : end])
        for _ in range(2):
            assert planned.size() == pytest.approx(end * ROW_BYTES, rel=0.01)
            planned.coordinate(1)
    assert len(planned.shards()) > 1


def test_a_shard_that_has_shrunk_since_its_measurement_is_not_split():
    planned, keys = Planned(split_bytes=3000 * ROW_BYTES), names(3200)
    planned.put(keys)
    assert planned.shards()[0].middle
    planned.write(DELETE, keys[:300])
    planned.coordinate(4)
    assert len(planned.shards()) == 1


def test_the_deletion_of_a_few_large_values_shows_exactly():
    planned, large = Planned(reshaping=False), names(40, b"large")
    planned.put(names(2100))
    planned.write(PUT, large[::2], b"v" * 50_000)
    planned.cluster.run(0.3)
    planned.write(DELETE, large)
    assert planned.size() == 2100 * ROW_BYTES


@pytest.mark.heavy
def test_the_size_is_exact_after_a_snapshot_whatever_else_the_state_holds():
    planned = Planned(hosts=3, reshaping=False)
    cluster, leader = planned.cluster, planned.cluster.leader_of(1)
    follower = next(process for process in cluster.processes.values() if process is not leader)
    cluster.loses = lambda source, target, _: follower.host.host in (source, target)
    planned.put(names(2500))
    cluster.run(3)  # The leader retains its log for a follower that has answered recently.
    planned.send_request(leader, CompactRequest(1, 1, 1000))
    cluster.run(1)
    cluster.loses = lambda *_: False
    cluster.run(3)
    assert follower.store.chunks_staged
    follower.host.step(DiskSpace(cluster.now_us, attrs.evolve(follower.store.disk_usage(), state_bytes=1 << 22)))
    planned.send_request(follower, HostReportRequest(1))
    assert follower.host.reporter.size_of(1) == 2500 * ROW_BYTES


def test_each_cancelled_split_doubles_the_wait_up_to_a_limit():
    planned, waits_ms = Planned(target_backoff_ms=5000), []
    leader = planned.cluster.leader_of(1)
    for _ in range(3):
        planned.record_split(b"m")
        cancel(planned, finishing_request(planned.host_reports(), 2000))
        waits_ms.append(planned.shards()[0].retry_ms)
    assert waits_ms == [2000, 4000, 5000]
    assert leader.host.outbox.counters.splits_cancelled == 3


@pytest.mark.parametrize("is_recovered", [False, True])
def test_skipped_epochs_are_a_cancelled_split_unless_the_shard_was_recovered(is_recovered):
    planned = Planned()
    host = planned.cluster.leader_of(1).host
    planned.shards()
    host.voters[1].machine.epoch += SMALL_GAP
    if is_recovered:
        host.voters[1].machine.lineage = (1 << 50).to_bytes(8, "big")
    assert (planned.shards()[0].retry_ms == 0) == is_recovered
    assert (host.outbox.counters.splits_cancelled == 0) == is_recovered


def cancel(planned, request):
    host = planned.cluster.leader_of(1).host
    host.voters[1].raft.propose(
        EntryKind.SPLIT, encode_split_step(SplitStep(CANCEL, request.intent)), planned.cluster.now_us
    )
    host.touch(host.voters[1])
    planned.cluster.run(0.1)


@pytest.mark.parametrize(("keys", "shards"), [(100, 2), (1, 1)])
@pytest.mark.heavy
def test_reads_split_a_shard_unless_they_are_for_one_key(keys, shards):
    planned, random = Planned(hosts=3, load_window_ms=500, busy_operations_per_second=100), Random(1)
    for _ in range(7):
        for _ in range(80):
            planned.get(random.choice(names(keys)))
        planned.coordinate(1)
    assert len(planned.shards()) == shards


@pytest.mark.heavy
def test_two_shards_with_many_reads_end_up_with_different_leaders():
    planned = Planned(hosts=3, shards=6, reshaping=False, load_window_ms=500, busy_operations_per_second=10)
    before = planned.shards()
    hot = [shard.shard for shard in before if shard.leader == before[0].leader]
    keys = [planned.cluster.shard_map.shard_by_id(shard).key_range.start + b"\0" for shard in hot]
    for _ in range(6):
        for key in keys * 10:
            planned.get(key)
        planned.coordinate(1)
    after = planned.shards()
    assert len({shard.leader for shard in after if shard.shard in hot}) == len(hot) == 2
    assert sorted(shard.leader for shard in after) == [1, 1, 2, 2, 3, 3]
