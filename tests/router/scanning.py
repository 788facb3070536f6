"""Plans a scan directly on a router's core, as ``Router.scan`` does."""

from shardraft_router.core.scans import plan_scan, wanted_range


def start_scan(core, *, prefix, start, end, limit, ordered, consistency, **options):
    return plan_scan(core, core.shard_map, wanted_range(prefix, start, end), ordered, limit, consistency, **options)
