"""Measuring a shard's size, and finding a split boundary in the middle of its sample."""

from __future__ import annotations

import pytest

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.splits.measuring import BUFFER_SHARE, measure_for_planner
from shardraft.kv.buffer import OVERLAP_KEYS_MAX
from shardraft.kv.records import HEADER_BYTES
from shardraft.kv.sample import EMPTY_SAMPLE, RESOLUTION_MAX, Sample
from shardraft.requests.splits import MeasureRequest
from shardraft.shards.boundaries import CANDIDATES_MAX, MiddleFinder, boundary_between
from shardraft.shards.keyspace import Partitioning
from tests.host.cluster import Cluster, put_batch, write_request
from tests.kv.replica import Replica, batch_of, delete, put


def key(slot, name=b"k"):
    return slot.to_bytes(2, "big") + name


def cluster_with(keys, hosts=1, shards=1):
    cluster = Cluster(hosts, shards)
    cluster.run(3)
    for number, first in enumerate(range(0, len(keys), 500), 1):
        batch = put_batch(number, dict.fromkeys(keys[first : first + 500], b"value"))
        cluster.send_request(cluster.leader_of(1), write_request(1000 + number, 1, batch))
        cluster.settle()
    return cluster


def measure(cluster, process=None):
    process = process or cluster.leader_of(1)
    cluster.send_request(process, MeasureRequest(7, 1, 5000))
    cluster.run(1)
    return cluster.reply_to(process, 7)


@pytest.mark.parametrize(
    ("low", "high", "boundary"),
    [
        (b"apple", b"apricot", b"apr"),
        (b"a", b"ab", b"ab"),
        (b"{a}1", b"{b}1", b"{b"),
        (b"{a", b"{a}1", b"{a}"),
        (b"{a}1", b"{a}2", b""),
        (b"{a}", b"{a}.locks/1", b""),
    ],
)
def test_a_range_boundary_is_the_shortest_separator_outside_tags(low, high, boundary):
    assert boundary_between(low, high, Partitioning.RANGE) == boundary


def test_the_middle_is_found_among_many_more_keys_than_candidates():
    finder, count = MiddleFinder(Partitioning.RANGE), 40 * CANDIDATES_MAX
    for number in range(count):
        finder.add(b"%06d" % number, 10)
    boundary, lower = finder.middle()
    assert lower == 10 * int(boundary.ljust(6, b"0"))
    assert abs(lower - 5 * count) <= 10 * count // 100
    assert len(finder._candidates) <= CANDIDATES_MAX


def test_a_large_tag_is_divided_from_its_neighbours():
    finder = MiddleFinder(Partitioning.RANGE)
    for each in [b"a", *[b"{t}%04d" % number for number in range(2000)]]:
        finder.add(each, 1)
    assert finder.middle() == (b"{", 1)


def test_unflushed_keys_are_measured():
    keys = [key(slot, b"%02d" % number) for slot in range(100) for number in range(50)]
    assert len(keys) > 2 * RESOLUTION_MAX
    cluster = cluster_with(keys)
    assert cluster.leader_of(1).host.voters[1].machine.buffer_bytes
    reply = measure(cluster)
    assert (reply.size_bytes, reply.boundary) == (5000 * (4 + HEADER_BYTES + 5), key(50, b""))


ROW_BYTES = 3 + HEADER_BYTES + 1000


def replica_with(flushed_keys):
    replica = Replica()
    sample = EMPTY_SAMPLE.updated({key(slot): bytes(ROW_BYTES - 3) for slot in range(flushed_keys)})
    replica.store.sample = lambda shard: sample
    return replica


def write(replica, slots):
    replica.machine.write_part(batch_of(*[put(key(slot), bytes(1000)) for slot in slots]))


@pytest.mark.parametrize(("keys", "error"), [(OVERLAP_KEYS_MAX // 2 - 2, 0), (4 * OVERLAP_KEYS_MAX, 0.02)])
def test_the_size_during_a_flush_counts_each_key_once(keys, error):
    replica = replica_with(100)
    write(replica, range(50, 50 + keys))
    replica.begin_flush()
    write(replica, range(0, 2 * keys, 2))
    replica.machine.write_part(batch_of(delete(key(51))))
    live = {*range(50 + keys), *range(0, 2 * keys, 2)} - {51}
    assert replica.machine.estimate_size() == pytest.approx(len(live) * ROW_BYTES, rel=error)


@pytest.mark.parametrize(
    ("buffered_keys", "split_keys", "measured_keys"),
    [(50, 400, 400), (50, 401, 450), (400 // BUFFER_SHARE, 400, 400 + 400 // BUFFER_SHARE)],
)
def test_the_planner_ignores_only_a_small_buffer_of_an_oversized_shard(buffered_keys, split_keys, measured_keys):
    replica = replica_with(400)
    write(replica, range(400, 400 + buffered_keys))
    measured = measure_for_planner(replica.machine, Partitioning.HASH, split_keys * ROW_BYTES)
    assert measured[0] == measured_keys * ROW_BYTES
    assert int.from_bytes(measured[1], "big") == pytest.approx(measured_keys // 2, abs=4)


@pytest.mark.replaces_code
def test_a_hash_shard_with_a_coarse_sample_is_divided_at_its_middle_slot(monkeypatch):
    cluster = cluster_with([], shards=2)
    monkeypatch.setattr(cluster.leader_of(1).store, "sample", lambda shard: Sample({key(3): 4096}, 4096, 4096))
    assert measure(cluster).boundary == key(256, b"")


@pytest.mark.replaces_code
@pytest.mark.parametrize(("lower_keys", "slot"), [(40, 256), (41, 32)])
def test_a_hash_shard_keeps_its_middle_slot_if_chance_explains_its_sample(monkeypatch, lower_keys, slot):
    cluster, slots = cluster_with([], shards=2), [*range(lower_keys), *range(300, 364 - lower_keys)]
    sample = Sample({key(each): 4096 for each in slots}, 64 * 4096, 4096)
    monkeypatch.setattr(cluster.leader_of(1).store, "sample", lambda shard: sample)
    assert measure(cluster).boundary == key(slot, b"")


def test_an_empty_hash_shard_is_divided_at_its_middle_slot():
    assert measure(cluster_with([], shards=2)).boundary == key(256, b"")


@pytest.mark.parametrize(
    ("keys", "shards", "reason"),
    [([key(3)], 1, "only one key"), ([key(3), key(3, b"l")], 1, "in one slot"), ([], 1024, "only one slot")],
)
def test_the_error_for_a_shard_that_cannot_be_divided_gives_the_reason(keys, shards, reason):
    error = measure(cluster_with(keys, shards=shards)).error
    assert isinstance(error, InvalidArgument)
    assert reason in str(error)


def test_only_the_leader_measures():
    cluster = cluster_with([], hosts=3)
    follower = next(each for each in cluster.processes.values() if each is not cluster.leader_of(1))
    assert isinstance(measure(cluster, follower).error, NotLeader)
