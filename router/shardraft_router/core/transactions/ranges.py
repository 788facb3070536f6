"""The ranges that a transaction has scanned, and the operations that check them in each shard."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from shardraft.kv.commands import CHECK_RANGE, RANGE_CHECKS_MAX
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.kv.scan import keys_through
from shardraft.requests.snapshot_reads import SnapshotRow
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.scans.cursors import span_of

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
        keys_only: bool = False,
    ) -> None:
        self.keys_only = keys_only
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
        self.is_too_large = False
        """Whether the scan raised ``TooLarge``. The attempt then depends only on the number of ``rows``."""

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
        return [(key, b"") for key, _ in pairs] if self.keys_only else pairs

    def mark_too_large(self) -> None:
        self.is_too_large = True
        if len(self.rows) >= self.fetch_limit:  # Keys after the last row were not fetched.
            self.covered = keys_through(self.wanted, self.rows[-1][0], self.reverse)


def scans_to_check(shard_map: ShardMap, scans: Sequence[ScannedRange]) -> list[ScannedRange]:
    """Return scans in which repeated keys count once against the limits of a check.

    Checking them implies the checks of ``scans``, unless there is a ``first_disagreement``.
    """
    complete = join_overlapping([scan for scan in scans if not scan.is_too_large])
    too_large = list({scan.covered: scan for scan in scans if scan.is_too_large}.values())
    divided = complete + _pieces(too_large)
    if len(too_large) > 1 and sum([len(parts_of(shard_map, scan.covered)) for scan in divided]) > RANGE_CHECKS_MAX:
        # Dividing n scans counts each key once, but makes up to 2n - 1 ranges, which may each be in every shard.
        return complete + too_large
    return divided


def _pieces(too_large: list[ScannedRange]) -> list[ScannedRange]:
    """Divide scans at each other's bounds. Only their counts are checked, which the count of a union does not imply."""
    bounds = sorted({bound for scan in too_large for bound in (scan.covered.start, scan.covered.end) if bound})
    pieces: list[ScannedRange] = []
    for index, start in enumerate(bounds):
        scan = next((each for each in too_large if each.covered.holds(start)), None)
        if scan is not None:
            piece = ScannedRange(scan.wanted, False, None, {}, scan.fetch_limit - 1)
            piece.covered = KeyRange(start, bounds[index + 1] if index + 1 < len(bounds) else b"")
            piece.rows, piece.is_too_large = [row for row in scan.rows if piece.covered.holds(row[0])], True
            pieces.append(piece)
    return pieces


def join_overlapping(scans: Sequence[ScannedRange]) -> list[ScannedRange]:
    """Return scans that cover the same keys as ``scans``, but do not overlap.

    Ranges that only touch stay separate, because their union may be in more shards, or beyond the prefix of a
    certificate.
    """
    if len(scans) < 2:
        return list(scans)
    groups: list[list[ScannedRange]] = []
    ends: list[bytes] = []
    for scan in sorted(scans, key=lambda each: each.covered.start):
        end = scan.covered.end
        if groups and (not ends[-1] or scan.covered.start < ends[-1]):
            groups[-1].append(scan)
            ends[-1] = max(ends[-1], end) if ends[-1] and end else b""
        else:
            groups.append([scan])
            ends.append(end)
    return [_union(group, ends[index]) for index, group in enumerate(groups)]


def _union(scans: list[ScannedRange], end: bytes) -> ScannedRange:
    first = scans[0]
    if len(scans) == 1:
        return first
    # A conflict is reported at the start of ``wanted``, so that must be the start of one of the function's scans.
    union = ScannedRange(KeyRange(first.wanted.start, end), False, None, {}, first.fetch_limit - 1)
    union.covered = KeyRange(first.covered.start, end)
    union.rows = sorted({row[0]: row for scan in scans for row in scan.rows}.values())
    return union


def first_disagreement(scans: Sequence[ScannedRange]) -> bytes:
    """Return the start of a scan that lacks a key which another scan found in its range, or b"" if there is none."""
    if len(scans) < 2:
        return b""
    for is_too_large in (False, True):  # The two kinds are checked separately, so they need not agree with each other.
        group = [scan for scan in scans if scan.is_too_large == is_too_large]
        keys = sorted({row[0] for scan in group for row in scan.rows})
        for scan in group:
            if _count_within(keys, scan.covered) != len(scan.rows):
                return scan.wanted.start
    return b""


def _count_within(sorted_keys: list[bytes], span: KeyRange) -> int:
    end = bisect_left(sorted_keys, span.end) if span.end else len(sorted_keys)
    return end - bisect_left(sorted_keys, span.start)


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
    return [(part, _count_within(routing_keys, part.span)) for part in parts_of(shard_map, keys)]


def range_checks(shard_map: ShardMap, scans: Sequence[ScannedRange]) -> dict[Operation, ScannedRange]:
    """Return the operations, with routing keys, that check the number of keys in each of ``scans``.

    Any shard map is safe: a shard that no longer owns its whole part reports ``RANGE_DIVIDED``.
    """
    checks: dict[Operation, ScannedRange] = {}
    for scan in scans_to_check(shard_map, scans):
        for part, count in counted_parts(shard_map, scan.covered, scan.rows):
            checks[CHECK_RANGE, part.span.start, encode_query(part), count] = scan
    return checks
