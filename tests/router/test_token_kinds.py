"""A token of the wrong kind is called by its name, and a damaged one is not."""

import pytest

from shardraft.errors import InvalidArgument
from shardraft.shards.keyspace import KeyRange
from shardraft_router import AtLeast
from shardraft_router.core import freshness
from shardraft_router.core.watches import positions
from shardraft_router.values import consistency_of

CLUSTER, KEYS = bytes(16), KeyRange()
WATCH_TOKEN = positions.encode_token(CLUSTER, KEYS, positions.WatchPosition((b"",), (3,)))
CAUSAL_TOKEN = freshness.encode_token(b"abcd", {1: 7})


def test_a_read_names_the_token_of_a_watch():
    with pytest.raises(InvalidArgument, match="this is the token of a watch, not a causal token"):
        consistency_of(AtLeast(WATCH_TOKEN))
    with pytest.raises(InvalidArgument, match="invalid or truncated"):
        consistency_of(AtLeast(CAUSAL_TOKEN[:-2]))


@pytest.mark.parametrize("token", [CAUSAL_TOKEN, CAUSAL_TOKEN.encode(), freshness.encode_token(b"", {})])
def test_a_watch_names_a_causal_token(token):
    with pytest.raises(InvalidArgument, match="this is a causal token, not the token of a watch"):
        positions.decode_token(token, CLUSTER, KEYS)
    with pytest.raises(InvalidArgument, match="this is a causal token"):
        positions.check_token_keys(token, KEYS)


@pytest.mark.parametrize("token", [WATCH_TOKEN[:-2], b"\xff"])
def test_a_damaged_token_of_a_watch_is_not_called_a_causal_token(token):
    with pytest.raises(InvalidArgument, match="a part of it is missing"):
        positions.decode_token(token, CLUSTER, KEYS)
