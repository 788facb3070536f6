"""Which writes name the client of a claim, and how many claims a host remembers."""

import pytest

from shardraft.host.client_accounts import NAMED_CLAIMS_MAX, ClientAccount, ClientAccounts
from shardraft.kv.commands import DELETE, KEEP, PUT_EXPIRING, Batch, BatchResult, Outcome, with_ttl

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
