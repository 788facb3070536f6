"""The range checks of scans whose ``TooLarge`` a transaction's function has caught."""

import pytest

from shardraft.errors import TooLarge
from shardraft.kv.commands import RANGE_CHECKS_MAX
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router.core.transactions.range_snapshots import check_range_count
from shardraft_router.core.transactions.ranges import range_checks
from shardraft_router.core.transactions.workspace import Workspace

KEYS_MAX = 9


def checks_of(shards, starts):
    """Return the checks of scans that begin at the numbered keys ``starts``, and each find one key too many."""
    workspace = Workspace()
    for start in starts:
        scan = workspace.begin_scan(KeyRange(b"%02d" % start, b"99"), False, None, KEYS_MAX)
        scan.rows = [(b"%02d" % (start + offset), b"", 1) for offset in range(scan.fetch_limit)]
        with pytest.raises(TooLarge):
            workspace.finish_scan(scan, KEYS_MAX)
    shard_map = ShardMap.bootstrap(bytes(range(16)), (HostAddress(1, "node1:7000"),), shards)
    return range_checks(shard_map, workspace.scans)


def counted_keys(checks):
    return sum(count for _, _, _, count in checks)


def test_overlapping_keys_are_counted_once_if_the_checks_fit():
    assert counted_keys(checks_of(8, [0, 2, 4])) == 4 + KEYS_MAX + 1


@pytest.mark.parametrize("starts", [[0, 2, 4], [0, 2, 4, 6, 0, 2]])
def test_overlapping_scans_need_no_more_checks_than_separate_ones(starts):
    checks = checks_of(1024, starts)
    assert len(checks) == 1024 * len(set(starts)) <= RANGE_CHECKS_MAX
    assert counted_keys(checks) == (KEYS_MAX + 1) * len(set(starts))


def test_five_distinct_scans_of_1024_shards_are_refused():
    with pytest.raises(TooLarge, match="5120 ranges of shards"):
        check_range_count(len(checks_of(1024, range(5))))
