"""A fake cluster's reply to an ordered scan, computed by sorting all keys of the requested shards."""

from shardraft.errors import NotLeader, ShardraftError, WrongShard
from shardraft.requests import Consistency, OrderedScanReply, ScanPartResult
from shardraft.shards.keyspace import KeyRange


def _read_part(cluster, host, part):
    machine, span = cluster.machines.get(part.shard), KeyRange(part.start, part.end)
    if machine is None or span.overlap(machine.key_range) != span:
        raise WrongShard(epoch=cluster.shard_map.epoch, shard=part.shard)
    if cluster.leaders[part.shard] != host and part.consistency is not Consistency.STALE:
        raise NotLeader(leader=cluster.leaders[part.shard], shard=part.shard)
    return machine.last_applied, machine.scan(part.start, part.end, 1 << 20, 1 << 30).rows


def answer_ordered_scan(cluster, host, tier, request):
    wanted, slot_bytes = KeyRange(request.start, request.end), cluster.shard_map.partitioning.slot_bytes
    results, found = [], {}
    for part in request.parts:
        try:
            index, rows = _read_part(cluster, host, part)
        except ShardraftError as error:
            results.append(ScanPartResult(0, None, error))
        else:
            results.append(ScanPartResult(index, None))
            found |= {key[slot_bytes:]: stored for key, stored in rows if wanted.holds(key[slot_bytes:])}
    limit = cluster.page_entries_max if request.count_only else min(request.limit, cluster.page_entries_max)
    keys = sorted(found, reverse=request.reverse)[:limit]
    boundary = b"" if len(keys) == len(found) else keys[-1] if request.reverse else keys[-1] + b"\0"
    if request.count_only:
        return OrderedScanReply(request.request_id, tier, results, len(keys), boundary)
    values = [] if request.keys_only else [found[key].value for key in keys]
    revisions = [found[key].revision for key in keys]
    return OrderedScanReply(request.request_id, tier, results, len(keys), boundary, keys, values, revisions)
