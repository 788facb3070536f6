"""Plans a scan directly on a router's core, as ``Router.scan`` does."""

from shardraft_router.core.scans.cursors import wanted_range
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.scans.plans import plan_scan


def start_scan(core, *, prefix, start, end, limit, ordered, consistency, **options):
    options = ScanOptions(consistency, limit, ordered, **options)
    return plan_scan(core, core.shard_map, wanted_range(prefix, start, end), options)
