"""Measuring a shard's size, and finding a split boundary in the middle of its sample or of its rows."""

from __future__ import annotations

from random import Random

import pytest

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.splits.measuring import (
    BUFFER_SHARE,
    SCANNED_BYTES_MAX,
    STEP_BYTES_MAX,
    STEP_KEYS_MAX,
    measure_for_planner,
)
from shardraft.kv.buffer import OVERLAP_KEYS_MAX
from shardraft.kv.commands import DELETE, PUT
from shardraft.kv.records import HEADER_BYTES
from shardraft.kv.sample import EMPTY_SAMPLE, RESOLUTION_MAX, Sample
from shardraft.requests.splits import MeasureRequest
from shardraft.shards.boundaries import CANDIDATES_MAX, MiddleFinder, boundary_between
from shardraft.shards.keyspace import Partitioning
from tests.host.cluster import Cluster, put_batch, write_request
from tests.host.test_planned_splits import BOTH, Planned, names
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
def test_an_emptied_hash_shard_with_a_coarse_sample_is_divided_at_its_middle_slot(monkeypatch):
    cluster = cluster_with([], shards=2)
    monkeypatch.setattr(cluster.leader_of(1).store, "sample", lambda shard: Sample({key(3): 4096}, 4096, 4096))
    assert measure(cluster).boundary == key(256, b"")


@pytest.mark.replaces_code
@pytest.mark.parametrize(("lower_keys", "slot"), [(40, 256), (41, 32)])
def test_a_large_hash_shard_keeps_its_middle_slot_if_chance_explains_its_sample(monkeypatch, lower_keys, slot):
    cluster, slots = cluster_with([], shards=2), [*range(lower_keys), *range(300, 364 - lower_keys)]
    unit_bytes = SCANNED_BYTES_MAX // 64
    sample = Sample({key(each): unit_bytes for each in slots}, SCANNED_BYTES_MAX, unit_bytes)
    monkeypatch.setattr(cluster.leader_of(1).store, "sample", lambda shard: sample)
    assert measure(cluster).boundary == key(slot, b"")


@pytest.mark.heavy
def test_repeated_splits_of_a_small_shard_give_even_parts():
    planned, keys = Planned(), names(8 * RESOLUTION_MAX)
    shuffled = Random(1).sample(keys, len(keys))
    planned.put(shuffled[::2])
    planned.put(shuffled[1::2])
    while len(keys) > 32:
        reply = measure(planned.cluster)
        lower = [each for each in keys if each < reply.boundary]
        assert len(lower) == pytest.approx(len(keys) / 2, rel=0.01)
        planned.record_split(reply.boundary)
        planned.coordinate(3)
        planned.cluster.leader_of(1).replies.clear()
        keys = lower


@BOTH
@pytest.mark.parametrize("kept", [2, 100])
def test_a_shard_is_halved_after_nearly_all_its_keys_were_deleted(partitioning, kept):
    planned = Planned(partitioning)
    keys = [key(number // 4, b"%d" % number) for number in range(4096)]
    planned.write(PUT, keys)
    planned.cluster.run(0.3)
    remaining = keys[-4 * kept :: 4]
    planned.write(DELETE, sorted({*keys} - {*remaining}))
    boundary = measure(planned.cluster).boundary
    assert sum(each < boundary for each in remaining) == kept // 2


def scanning(keys, value=b""):
    """Return a ``Planned`` whose leader has done the first step of scanning ``keys`` for request 7."""
    planned = Planned()
    for first in range(0, len(keys), 500):
        planned.write(PUT, keys[first : first + 500], value)
    planned.cluster.run(0.3)
    assert planned.send_request(planned.cluster.leader_of(1), MeasureRequest(7, 1, 5000)) is None
    return planned


@pytest.mark.heavy
@pytest.mark.parametrize("value_bytes", [0, 2048])
def test_a_step_of_a_scan_is_limited_even_after_a_stall_and_a_second_request_joins_the_scan(value_bytes):
    cluster = scanning(names(3 * STEP_KEYS_MAX), bytes(value_bytes)).cluster
    leader = cluster.leader_of(1)
    scan = leader.host.measuring._scans[1]
    keys = scan.keys
    cluster.send_request(leader, MeasureRequest(8, 1, 5000))
    cluster.now_us += 100_000
    cluster.turn(leader)
    assert scan.keys - keys == min(STEP_KEYS_MAX, STEP_BYTES_MAX // (5 + value_bytes))
    cluster.run(1)
    assert cluster.reply_to(leader, 7).keys == cluster.reply_to(leader, 8).keys == scan.keys == 3 * STEP_KEYS_MAX


def test_a_scan_restarts_if_its_shard_is_split():
    planned = scanning(names(3 * STEP_KEYS_MAX))
    cluster, leader = planned.cluster, planned.cluster.leader_of(1)
    leader.host.measuring.deadline_us = cluster.now_us + 3_000_000
    planned.record_split(b"001")
    planned.coordinate(3)
    cluster.run(2)
    assert cluster.reply_to(leader, 7).boundary == b"0005"


def test_a_scan_gives_way_to_the_sample_once_it_has_read_too_much():
    cluster = scanning(names(3 * STEP_KEYS_MAX)).cluster
    leader = cluster.leader_of(1)
    leader.host.measuring._scans[1].finder.size = SCANNED_BYTES_MAX
    cluster.run(1)
    assert cluster.reply_to(leader, 7).keys == len(leader.store.sample(1).weights) < 3 * STEP_KEYS_MAX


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
