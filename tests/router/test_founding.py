"""A router and its tokens belong to one founding of a cluster."""

import pytest

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.shards.founding import UPGRADED
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.routing.founding import FoundingPin
from shardraft_router.core.watches.positions import WatchPosition, decode_token, encode_token
from tests.host.guards import OTHER, OURS


@pytest.mark.parametrize("first", [OURS, UPGRADED])
def test_a_router_refuses_hosts_of_another_founding(first):
    pin = FoundingPin()
    pin.check("one:1", first)
    pin.check("older:1", b"")
    with pytest.raises(ProtocolError, match="different cluster"):
        pin.check("two:1", OTHER)


def test_a_router_learns_the_id_that_an_upgraded_cluster_commits():
    pin, committed = FoundingPin(), UPGRADED + b"c" * 15
    assert [pin.check(*each) for each in (("a", UPGRADED), ("b", committed), ("a", UPGRADED))] == [False, True, False]
    assert pin.founding_id == committed


def test_a_watch_token_is_refused_only_if_both_founding_ids_are_known_and_differ():
    cluster, keys, position = bytes(16), KeyRange(), WatchPosition((b"", b"m"), (3, 4))
    for made, used in ((OURS, OURS), (b"", OURS), (OURS, b"")):
        assert decode_token(encode_token(cluster + made, keys, position), cluster + used, keys) == position
    with pytest.raises(InvalidArgument, match="another cluster"):
        decode_token(encode_token(cluster + OURS, keys, position), cluster + OTHER, keys)
