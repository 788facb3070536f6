"""The limits on how far the snapshot of a read-only transaction is widened."""

from __future__ import annotations

import pytest

from shardraft.shards.keyspace import prefix_range
from shardraft_router.core.transactions.missed_keys import PREFIXES_MAX, MissedKeys
from shardraft_router.core.transactions.range_snapshots import PREFIX_ROWS_MAX, RangeSnapshot
from shardraft_router.core.transactions.workspace import Workspace
from tests.router.cluster import FakeCluster


def prefixes_after_two_attempts(tables: int) -> list[bytes]:
    missed = MissedKeys()
    for row in (b"1", b"2"):
        workspace = Workspace()
        for table in range(tables):
            workspace.record_read(b"app/%c/%b" % (ord("a") + table, row), b"value", 1)
        missed.add_attempt(workspace)
    return missed.prefixes


def test_prefixes_are_kept_apart_up_to_the_limit() -> None:
    assert prefixes_after_two_attempts(PREFIXES_MAX) == [b"app/%c/" % (ord("a") + n) for n in range(PREFIXES_MAX)]


def test_more_prefixes_are_shortened_until_they_coincide() -> None:
    assert prefixes_after_two_attempts(PREFIXES_MAX + 1) == [b"app/"]


@pytest.mark.parametrize("shards", [1, 8])
def test_the_shards_share_the_limit_on_the_rows_of_a_prefix(shards: int) -> None:
    snapshot = RangeSnapshot(FakeCluster(shards=shards).shard_map, [])
    snapshot.add_prefixes([prefix_range(b"app/")], with_rows=True)
    assert len(snapshot._queries) == shards
    assert PREFIX_ROWS_MAX <= sum(query.limit for query in snapshot._queries) < 1.05 * PREFIX_ROWS_MAX
