"""Commands that copy keys recognize those of locks."""

import pytest

from shardraft.shards.internal_keys import lock_of
from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX


@pytest.mark.parametrize("prefix", [LOCKS + b"{job}/", b"{job}" + LOCKS], ids=["hash", "range"])
def test_a_claim_and_its_renewal_marker_belong_to_their_lock(prefix):
    claim = prefix + b"0" * 32
    assert lock_of(claim) == lock_of(claim + RENEWAL_MARKER_SUFFIX) == b"{job}"
    assert lock_of(claim + b"x") is None
