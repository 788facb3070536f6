"""Which writes name the client of a claim, how many claims a host remembers, and how it classifies its clients."""

import pytest

from shardraft.host.serving.client_accounts import NAMED_CLAIMS_MAX, RECENT_US, ClientAccount, ClientAccounts
from shardraft.kv.commands import DELETE, KEEP, PUT_EXPIRING, Batch, BatchResult, Outcome, with_ttl
from shardraft.requests import Consistency, ReadRequest
from tests.host.cluster import CLIENT, Cluster, put_batch, write_request

CLAIM, TTL = b".locks/{a}/1", with_ttl(1000)


def write(clients, connection, kind, keys, value, outcome):
    count = len(keys)
    batch = Batch(bytes(16), 1, 0, False, False, 1, bytes([kind]) * count, keys, [value] * count)
    clients.record_write(connection, batch, BatchResult(1, bytes([outcome]) * count))


def with_claims(keys):
    clients = ClientAccounts()
    clients.accounts.update({1: ClientAccount("holder", "h:1"), 2: ClientAccount("", "h:2")})
    write(clients, 1, PUT_EXPIRING, keys, TTL, Outcome.WRITTEN)
    return clients


@pytest.mark.parametrize(
    ("kind", "value", "outcome", "client"),
    [
        (KEEP, TTL, Outcome.KEPT, "h:2"),
        (KEEP, b"", Outcome.KEPT, "holder"),
        (KEEP, TTL, Outcome.CONFLICT, "holder"),
        (DELETE, b"", Outcome.DELETED, ""),
    ],
)
def test_only_an_applied_change_of_a_claim_counts(kind, value, outcome, client):
    clients = with_claims([CLAIM])
    write(clients, 2, kind, [CLAIM], value, outcome)
    assert clients.client_of(CLAIM) == client


def test_the_least_recently_renewed_claim_is_forgotten():
    keys = [CLAIM + b"%d" % number for number in range(NAMED_CLAIMS_MAX)]
    clients = with_claims(keys)
    write(clients, 1, KEEP, [keys[0], CLAIM, b"no claim"], TTL, Outcome.KEPT)
    assert [clients.client_of(key) for key in keys[:3]] == ["holder", "", "holder"]


def test_a_connection_is_classified_by_its_recent_requests():
    def request(shard, value, now_us):
        clients.record_request(1, shard, now_us)
        write(clients, 1, KEEP, [b"key"], value, Outcome.KEPT)

    def classes(now_us):
        return [name.removeprefix("connections_") for name, count in clients.gauges(now_us).items() if count]

    clients = with_claims([CLAIM])
    request(7, b"", 0)
    assert classes(0) == []
    request(7, TTL, 0)
    assert (classes(RECENT_US - 1), classes(RECENT_US)) == (["renewing"], [])
    request(8, b"", 0)
    request(7, TTL, 0)
    request(7, TTL, 10)
    assert (classes(RECENT_US - 1), classes(RECENT_US)) == (["multi_shard"], ["renewing"])


@pytest.mark.parametrize(("consistency", "expected"), [(Consistency.LINEARIZABLE, 1), (Consistency.STALE, 0)])
def test_only_requests_that_need_a_leader_count_as_the_use_of_a_shard(consistency, expected):
    cluster = Cluster(shards=2)
    cluster.run(2.0)
    located = (cluster.shard_map.locate(b"%d" % number) for number in range(20))
    keys = {owner.shard: key for owner, key in located}
    process = cluster.leader_of(2)
    clients = process.host.outbox.clients
    clients.accounts[CLIENT] = ClientAccount("web", "h:1")
    cluster.send_request(process, write_request(1, 2, put_batch(1, {keys[2]: b""})))
    cluster.send_request(process, ReadRequest(2, 1, 1, 5_000, consistency, [keys[1]], 0, 0))
    assert clients.gauges(cluster.now_us)["connections_multi_shard"] == expected
