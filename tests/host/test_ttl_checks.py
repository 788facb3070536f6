"""A put with a TTL check, in one shard and across shards (docs/protocol/transactions.md, "TTL checks")."""

import pytest

from shardraft.kv.commands import ANY_REVISION, FOUND_EXPIRING, IF_PERMANENT, PUT_EXPIRING, Stored, with_ttl
from tests.host.transacting import TransactingCluster


def put_if_permanent(key):
    return PUT_EXPIRING, key, IF_PERMANENT + b"sold", ANY_REVISION


@pytest.mark.parametrize("holder", ["the only shard", "the coordinator", "a participant"])
def test_nothing_is_written_if_a_key_expires(holder):
    cluster = TransactingCluster()
    other = cluster.key(1, b"other") if holder == "the only shard" else cluster.b
    held, free = (other, cluster.a) if holder == "a participant" else (cluster.a, other)
    cluster.write((PUT_EXPIRING, held, with_ttl(600_000, b"held"), ANY_REVISION))
    reply = cluster.transact(put_if_permanent(free), put_if_permanent(held))
    cluster.run(1)
    assert reply().result.found_revisions == (FOUND_EXPIRING,)
    assert (cluster.value(held), cluster.value(free)) == (b"held", None)


def test_keys_without_a_ttl_are_written_and_stay_permanent():
    cluster = TransactingCluster()
    cluster.transact(put_if_permanent(cluster.a), put_if_permanent(cluster.b))
    cluster.run(1)
    assert [cluster.machine(1).get(cluster.a), cluster.machine(2).get(cluster.b)] == [Stored(1, b"sold")] * 2
