"""The ranges that a transaction has scanned, and the operations that check them in each shard."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from shardraft.kv.commands import CHECK_RANGE
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.kv.scan import keys_through
from shardraft.requests.snapshot_reads import SnapshotRow
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.scans import span_of

Operation: TypeAlias = tuple[int, bytes, bytes, int]
"""Kind, key, value and condition."""

ALL_KEYS: Final = KeyRange(b"\0", b"")
"""Every possible user key. A key is never empty."""


class ScannedRange:
    """One scan of an attempt. It fetches the first ``fetch_limit`` stored rows of ``wanted``.

    ``own_writes`` has the values that the attempt had written in that range before the scan, with None for a delete.
    """

    def __init__(
        self,
        wanted: KeyRange,
        reverse: bool,
        limit: int | None,
        own_writes: Mapping[bytes, bytes | None],
        keys_max: int,
    ) -> None:
        self.wanted = wanted
        self.reverse = reverse
        self._limit = limit
        self._own_writes = own_writes
        deletes = sum([1 for value in own_writes.values() if value is None])
        self.fetch_limit = keys_max + 1 if limit is None else min(limit + deletes, keys_max + 1)
        self.rows: list[SnapshotRow] = []
        """The stored rows, in the order of the scan. After ``merge``, they are exactly those in ``covered``."""
        self.covered = wanted
        """The part of ``wanted`` on which the result depends. If the limit was reached, it ends at the last key."""

    def merge(self) -> list[tuple[bytes, bytes]]:
        """Apply the attempt's own writes and the limit to the fetched rows, and return the result of the scan."""
        values: dict[bytes, bytes | None] = {row[0]: row[1] for row in self.rows}
        values.update(self._own_writes)
        pairs = sorted([(key, value) for key, value in values.items() if value is not None], reverse=self.reverse)
        limit = self._limit
        if limit is not None and len(pairs) >= limit:
            pairs = pairs[:limit]
            self.covered = keys_through(self.wanted, pairs[-1][0], self.reverse)
            self.rows = [row for row in self.rows if self.covered.holds(row[0])]
        return pairs


def parts_of(shard_map: ShardMap, keys: KeyRange) -> list[RangeQuery]:
    """Divide a range of user keys, which must be within ``ALL_KEYS``, into one part for each of its shards."""
    span, within = span_of(shard_map, keys)
    parts: list[RangeQuery] = []
    for shard in shard_map.shards_over(span):
        part = span.overlap(shard.key_range)
        if within is not None:
            # The start is the key of an operation, so it must be a valid routing key that the certificate covers.
            part = KeyRange(part.start.ljust(SLOT_BYTES, b"\0") + within.start, part.end)
        parts.append(RangeQuery(part, within))
    return parts


def counted_parts(shard_map: ShardMap, keys: KeyRange, rows: Sequence[SnapshotRow]) -> list[tuple[RangeQuery, int]]:
    """Return each of ``parts_of`` with the number of ``rows`` that it selects."""
    routing_keys = sorted([shard_map.routing_key(row[0]) for row in rows if keys.holds(row[0])])
    counted: list[tuple[RangeQuery, int]] = []
    for part in parts_of(shard_map, keys):
        end = bisect_left(routing_keys, part.span.end) if part.span.end else len(routing_keys)
        counted.append((part, end - bisect_left(routing_keys, part.span.start)))
    return counted


def range_checks(shard_map: ShardMap, scans: Sequence[ScannedRange]) -> dict[Operation, ScannedRange]:
    """Return the operations, with routing keys, that check the number of keys in each of ``scans``.

    Any shard map is safe: a shard that no longer owns its whole part reports ``RANGE_DIVIDED``.
    """
    checks: dict[Operation, ScannedRange] = {}
    for scan in scans:
        for part, count in counted_parts(shard_map, scan.covered, scan.rows):
            checks[CHECK_RANGE, part.span.start, encode_query(part), count] = scan
    return checks
