"""How a leader measures a shard's load, and finds a split boundary that divides that load."""

from __future__ import annotations

from itertools import count, cycle
from random import Random

import pytest

from shardraft.host.splits.load import HALF_SHARE_MIN, SAMPLES_MAX, Load
from shardraft.requests import Consistency, ReadRequest
from shardraft.shards.keyspace import Partitioning
from tests.host.cluster import Cluster, put_batch, write_request

SECOND = 1_000_000
LEADERSHIP = (1, b"")


def after_windows(*windows, requests=400):
    load = Load()
    load.review(LEADERSHIP, Partitioning.RANGE, SECOND, 0)
    for number, keys in enumerate(windows, 1):
        for _ in range(requests):
            load.record([next(keys)])
        load.review(LEADERSHIP, Partitioning.RANGE, SECOND, number * SECOND)
    return load


def spread(prefix=b""):
    random = Random(1)
    return (prefix + b"%03d" % random.randrange(1000) for _ in count())


def test_spread_load_has_a_boundary_once_a_later_window_has_confirmed_it():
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
    ],
    ids=["one key", "one hot key among others", "ascending keys", "one tag"],
)
def test_there_is_no_boundary_if_a_split_would_not_spread_the_load(keys):
    assert after_windows(keys, keys, keys).boundary == b""


def test_a_boundary_needs_enough_later_requests_and_a_minimum_share_on_each_side():
    both = cycle([b"a", b"b"])
    assert after_windows(both, cycle([b"a", *[b"b"] * (HALF_SHARE_MIN - 1)])).boundary == b"b"
    assert after_windows(both, cycle([b"a", *[b"b"] * HALF_SHARE_MIN])).boundary == b""
    assert after_windows(both, both, requests=SAMPLES_MAX - 1).boundary == b""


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
