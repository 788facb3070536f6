"""A host answers an ordered scan of several shards with one page, and each shard's part keeps its own guarantees."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import DeadlineExceeded, InvalidArgument, NotLeader, NotYet, Overloaded, WrongShard
from shardraft.kv.commands import PUT_EXPIRING, with_ttl
from shardraft.kv.transactions.steps import Apply
from shardraft.requests import Consistency, OrderedScanRequest, ScanPart
from shardraft.shards.splits import SHARDS_MAX
from tests.host.transacting import TransactingCluster, put

NAMES = {1: (b"a", b"d"), 2: (b"b", b"e"), 3: (b"c", b"f")}


def filled(hosts=3, **options):
    cluster = TransactingCluster(hosts, **options)
    for shard, names in NAMES.items():
        cluster.write(*[put(cluster.key(shard, name), name.upper()) for name in names])
    cluster.run(0.5)
    return cluster


def request_of(cluster, consistency=Consistency.LINEARIZABLE, start=b"", end=b"", limit=100, **options):
    shards = cluster.shard_map.shards
    parts = [ScanPart(each.shard, each.key_range.start, each.key_range.end, consistency) for each in shards]
    return OrderedScanRequest(next(cluster.ids), 1, 5000, parts, start, end, limit, **options)


def errors_of(reply):
    return [part.error and type(part.error) for part in reply.parts]


@pytest.mark.parametrize(
    ("options", "keys", "boundary"),
    [
        ({}, b"abcdef", b""),
        ({"reverse": True}, b"fedcba", b""),
        ({"start": b"b", "end": b"e"}, b"bcd", b""),
        ({"limit": 2}, b"ab", b"b\0"),
        ({"limit": 2, "reverse": True, "end": b"f"}, b"ed", b"d"),
    ],
)
def test_the_shards_of_a_host_share_one_ordered_page(options, keys, boundary):
    cluster = filled(1)
    reply = cluster.submit(request_of(cluster, **options))()
    assert (b"".join(reply.keys), b"".join(reply.values), reply.boundary) == (keys, keys.upper(), boundary)
    assert [part.applied_index for part in reply.parts] == [cluster.machine(shard).last_applied for shard in NAMES]
    assert not cluster.leader_of(1).host.pending.count


def test_keys_alone_have_revisions_and_ttls_and_a_count_has_no_rows():
    cluster = filled(1)
    cluster.write((PUT_EXPIRING, cluster.key(2, b"b"), with_ttl(60_000, b"B"), put(b"")[3]))
    reply = cluster.submit(request_of(cluster, end=b"d", keys_only=True))()
    assert (reply.keys, reply.values, reply.revisions) == ([b"a", b"b", b"c"], [], [1, 3, 1])
    assert list(reply.ttls_ms) == [0, pytest.approx(60_000, abs=100), 0]
    reply = cluster.submit(request_of(cluster, start=b"b", limit=1, count_only=True))()
    assert (reply.count, reply.keys, reply.boundary) == (5, (), b"")


def test_the_host_lowers_the_limit_to_scan_entries_max():
    cluster = filled(1, config=HostConfig(limits=Limits(scan_entries_max=4)))
    assert cluster.submit(request_of(cluster))().keys == [b"a", b"b", b"c", b"d"]


def test_a_refused_part_leaves_the_others_their_keys():
    cluster = filled()
    reply = cluster.submit(request_of(cluster), cluster.leader_of(2))()
    assert (errors_of(reply), reply.keys) == ([NotLeader, None, NotLeader], [b"b", b"e"])
    request = request_of(cluster, Consistency.STALE)
    first, second, third = request.parts
    too_wide = attrs.evolve(first, end=second.end)
    ahead = attrs.evolve(third, consistency=Consistency.AT_LEAST_IN_EPOCH, index_min=1000)
    reply = cluster.submit(attrs.evolve(request, parts=[too_wide, second, ahead, attrs.evolve(third, shard=9)]))
    cluster.run(0.5)
    assert (errors_of(reply()), reply().keys) == ([WrongShard, None, NotYet, WrongShard], [b"b", b"e"])


def test_a_part_returns_only_its_own_routing_keys():
    cluster = filled(1)
    request = request_of(cluster)
    narrow = attrs.evolve(request.parts[1], start=cluster.key(2, b"c"))
    assert cluster.submit(attrs.evolve(request, parts=[request.parts[0], narrow]))().keys == [b"a", b"d", b"e"]


def test_a_part_whose_leader_has_no_quorum_is_not_answered():
    cluster = filled()
    cluster.loses = lambda source, target, message: True
    reply = cluster.submit(attrs.evolve(request_of(cluster), timeout_ms=100), cluster.leader_of(2))
    assert reply() is None
    cluster.run(0.2)
    assert type(reply().error) is DeadlineExceeded


@pytest.mark.parametrize("where", ["leader", "follower", "learner"])
def test_a_linearizable_page_waits_for_a_held_key_that_it_covers(where):
    cluster = filled()
    at = cluster.add_learner(9, 1) if where == "learner" else cluster.leader_of(2 if where == "leader" else 1)
    consistency = Consistency.LINEARIZABLE if where == "leader" else Consistency.BOUNDED
    cluster.run(1)
    cluster.lose(Apply)
    cluster.transact(put(cluster.key(1, b"0")), put(cluster.key(2, b"cc")))

    def scan(consistency=consistency, **options):
        return cluster.submit(request_of(cluster, consistency, start=b"b", **options), at)

    waiting = [scan(), scan(reverse=True), scan(count_only=True)]
    unaffected = [scan(limit=1), scan(limit=1, reverse=True), scan(end=b"cc"), scan(Consistency.STALE)]
    cluster.run(0.2)
    assert [reply() for reply in waiting] == [None] * 3
    assert all(reply().keys for reply in unaffected)
    cluster.finish()
    assert b"cc" in waiting[0]().keys
    assert (waiting[1]().keys[::-1], waiting[2]().count) == (waiting[0]().keys, len(waiting[0]().keys))


def test_only_the_part_behind_a_stuck_transaction_is_refused():
    cluster = filled()
    cluster.lose(Apply)
    cluster.transact(put(cluster.key(1, b"0")), put(cluster.key(2, b"cc")))
    reply = cluster.submit(request_of(cluster, Consistency.BOUNDED, start=b"a"), cluster.leader_of(3))
    cluster.run(1.2)
    assert (errors_of(reply()), reply().keys) == ([None, Overloaded, None], [b"a", b"c", b"d", b"f"])


def test_an_invalid_request_is_refused_as_a_whole():
    cluster = filled(1)
    part = request_of(cluster).parts[0]
    too_many = [attrs.evolve(part, shard=shard) for shard in range(SHARDS_MAX + 1)]
    for changes in ({"parts": []}, {"parts": [part, part]}, {"parts": too_many}, {"limit": 0}, {"end": b"a"}):
        request = attrs.evolve(request_of(cluster, start=b"a"), **changes)
        assert type(cluster.submit(request, cluster.leader_of(1))().error) is InvalidArgument
