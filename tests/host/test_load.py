"""How a leader measures a shard's load, and finds a split boundary that divides that load."""

from __future__ import annotations

from itertools import count, cycle, islice
from random import Random

import attrs
import pytest

from shardraft.host.splits.load import HALF_SHARE_MIN, SAMPLES_MAX, WINDOWS_MIN, Load
from shardraft.kv.commands import ANY_REVISION, DELETE
from shardraft.requests import Consistency, ReadRequest, ScanRequest
from shardraft.shards.keyspace import KeyRange, Partitioning
from tests.host.cluster import Cluster, put_batch, write_request
from tests.host.transacting import batch_of, put

SECOND = 1_000_000
LEADERSHIP = (1, b"")


def record_key(load, key):
    load.record([key])


def after_windows(*windows, requests=400, record=record_key):
    """Return the load after ``windows``, the last of which is repeated until it can have confirmed a boundary."""
    load = Load()
    windows += windows[-1:] * (WINDOWS_MIN - 1)
    load.review(LEADERSHIP, Partitioning.RANGE, SECOND, 0)
    for number, keys in enumerate(windows, 1):
        for _ in range(requests):
            record(load, next(keys))
        load.review(LEADERSHIP, Partitioning.RANGE, SECOND, number * SECOND)
    return load


def spread(prefix=b""):
    random = Random(1)
    return (prefix + b"%03d" % random.randrange(1000) for _ in count())


def test_spread_load_has_a_boundary_once_later_windows_have_confirmed_it():
    assert after_windows(spread()).boundary == b""
    load = after_windows(spread(), spread())
    assert load.per_second == 400
    assert b"3" < load.boundary < b"7"


@pytest.mark.parametrize(
    "keys",
    [
        cycle([b"hot"]),
        (key if number % 5 == 0 else b"500" for number, key in enumerate(spread())),
        (b"%09d" % number for number in count()),
        spread(b"{tag}"),
        (b"%09d" % (number + lag) for number in count() for lag in (0, 10**6)),
        (b"%09d" % (10**8 - number - lag) for number in count() for lag in (0, 10**6)),
    ],
    ids=["one key", "one hot key among others", "ascending keys", "one tag", "a long queue", "a descending queue"],
)
def test_there_is_no_boundary_if_a_split_would_not_spread_the_load(keys):
    assert after_windows(keys, keys, keys).boundary == b""


def test_a_boundary_needs_enough_later_requests_and_a_minimum_share_on_each_side():
    both = cycle([b"a", b"b"])
    assert after_windows(both, cycle([b"a", *[b"b"] * (HALF_SHARE_MIN - 1)])).boundary == b"b"
    assert after_windows(both, cycle([b"a", *[b"b"] * HALF_SHARE_MIN])).boundary == b""
    assert after_windows(both, both, requests=SAMPLES_MAX - 1).boundary == b""


def test_a_boundary_must_pass_its_test_in_consecutive_windows():
    assert after_windows(spread(), spread(), cycle([b"hot"]), spread()).boundary == b""


def record_atomic(load, keys):
    load.record_batch(attrs.evolve(batch_of(1, map(put, keys)), cross_shard=False))


def record_groups(load, keys):
    load.record_batch(batch_of(1, map(put, [*keys, *keys]), cross_shard=False, groups=(len(keys), len(keys))))


@pytest.mark.parametrize("record", [record_atomic, record_groups])
@pytest.mark.parametrize(("percent", "has_boundary"), [(0, True), (1, True), (10, False), (100, False)])
def test_there_is_no_boundary_if_it_would_divide_many_batches(record, percent, has_boundary):
    batches = ([b"0", b"z"] if number % 100 < percent else [key, key + b"+"] for number, key in enumerate(spread()))
    assert bool(after_windows(batches, batches, record=record).boundary) == has_boundary


def test_the_boundary_is_chosen_between_the_keys_that_batches_join():
    tenants = cycle([b"a", b"a", b"a", b"b", b"b"])
    batches = (
        [tenant + b"/email" + key, tenant + b"/user" + key] for tenant, key in zip(tenants, spread(), strict=False)
    )
    assert after_windows(batches, batches, record=record_atomic).boundary == b"b"


@pytest.mark.parametrize(("last_key", "has_boundary"), [(b"999", False), (b"other shard", True)])
def test_transactions_count_against_a_boundary_that_divides_their_keys(last_key, has_boundary):
    def record(load, key):
        load.record([key])
        load.record_transaction([b"000", last_key], KeyRange(b"", b"a"))

    assert bool(after_windows(spread(), spread(), record=record).boundary) == has_boundary


@pytest.mark.heavy
def test_a_queue_whose_consumers_scan_from_its_prefix_has_no_boundary():
    cluster = Cluster(1, 1, partitioning=Partitioning.RANGE)
    cluster.run(3)
    process, numbers = cluster.leader_of(1), count()
    load = process.host.voters[1].load
    for window in range(WINDOWS_MIN + 2):
        load.review(LEADERSHIP, Partitioning.RANGE, SECOND, window * SECOND)
        for number in islice(numbers, SAMPLES_MAX):
            operations = [put(b"job/%05d" % (number + 1)), (DELETE, b"job/%05d" % number, b"", ANY_REVISION)]
            cluster.send_request(process, write_request(1, 1, batch_of(number, operations, cross_shard=False)))
            cluster.send_request(process, ScanRequest(2, 1, 1, 1000, Consistency.LINEARIZABLE, b"job/", b"job0", 1))
            cluster.settle()
    assert (load.per_second, load.boundary) == (3 * SAMPLES_MAX, b"")


@pytest.mark.parametrize("leadership", [None, (2, b""), (1, b"m")])
def test_load_is_unknown_after_an_election_or_a_split(leadership):
    load = after_windows(spread(), spread())
    load.review(leadership, Partitioning.RANGE, SECOND, 9 * SECOND)
    assert (load.per_second, load.boundary) == (None, b"")


def test_a_leader_counts_the_keys_of_writes_and_reads():
    cluster = Cluster(3, 1)
    cluster.run(3)
    keys = [b"\0\1a", b"\0\1b", b"\0\1c"]
    for process in cluster.processes.values():
        cluster.send_request(process, write_request(1, 1, put_batch(1, dict.fromkeys(keys[:2], b"v"))))
        cluster.send_request(process, ReadRequest(2, 1, 1, 1000, Consistency.LINEARIZABLE, keys))
    cluster.run(0.1)
    assert sorted(each.host.voters[1].load.operations for each in cluster.processes.values()) == [0, 0, 5]
