"""Plans a scan directly on a router's core, as ``Router.scan`` does."""

from shardraft_router.core.ordered_pages import ScanOptions
from shardraft_router.core.scan_plans import plan_scan
from shardraft_router.core.scans import wanted_range


def start_scan(core, *, prefix, start, end, limit, ordered, consistency, **options):
    options = ScanOptions(consistency, limit, ordered, **options)
    return plan_scan(core, core.shard_map, wanted_range(prefix, start, end), options)
