"""Transactions across shards, between hosts in memory."""

from __future__ import annotations

import pytest

from shardraft.kv.commands import Outcome
from tests.host.transacting import TransactingCluster, batch_of, check, put


@pytest.fixture
def cluster():
    cluster = TransactingCluster()
    yield cluster
    cluster.finish()


@pytest.mark.parametrize(("hosts", "voters"), [(1, 1), (3, 3), (3, 1), (6, 3)])
def test_an_acknowledged_transaction_is_applied_once_in_all_shards(hosts, voters):
    cluster = TransactingCluster(hosts, voters_max=voters)
    a, b, c = cluster.a, cluster.b, cluster.c
    cluster.write(put(c, b"old"))
    batch = batch_of(100, [put(c, b"3", 1), put(a, b"1", 0), check(b, 0)])
    result = cluster.send(batch)().result
    assert list(result.outcomes) == [Outcome.WRITTEN, Outcome.WRITTEN, Outcome.KEPT]
    assert result.revisions[:2] == (2, 1)
    assert [cluster.value(key) for key in (a, b, c)] == [b"1", None, b"3"]
    assert cluster.send(batch)().result == result  # From the open record.
    cluster.finish()
    assert cluster.send(batch)().result == result  # From the session.
    reply = cluster.snapshot(c, b, a)()
    assert (reply.values, reply.revisions) == ([b"3", None, b"1"], [2, 0, 1])
    cluster.finish()


@pytest.mark.parametrize("failing", range(3))
def test_a_conflict_in_any_shard_writes_nothing_and_is_final(cluster, failing):
    keys = [cluster.c, cluster.a, cluster.b]
    batch = batch_of(100, [put(key, condition=int(key == keys[failing])) for key in keys])
    result = cluster.send(batch)().result
    assert (result.outcomes.index(Outcome.CONFLICT), result.found_revisions) == (failing, (0,))
    assert [cluster.read(key)().values for key in keys] == [[None]] * 3
    cluster.write(put(keys[failing]))
    assert cluster.send(batch)().result == result
