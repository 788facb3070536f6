"""Snapshot reads of ranges. They validate a read-only attempt that scanned, or supply the rows of the next attempt."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError, TooLarge
from shardraft.kv.commands import RANGE_CHECKS_MAX
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.kv.scan import keys_through
from shardraft.requests import Consistency
from shardraft.requests.snapshot_reads import SnapshotRow, check_items_size, decode_rows, encode_item
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Revision
from shardraft_router.core.calls import SnapshotReadCall
from shardraft_router.core.transactions.ranges import ScannedRange, counted_parts, join_overlapping, parts_of

_SPARE_ROWS: Final = 16
"""For a scan that reached its limit, each shard returns this many rows more than twice its earlier share."""
PREFIX_ROWS_MAX: Final = 4096
"""About how many rows a snapshot has of each prefix of ``missed_keys``."""


class KnownRange:
    """All rows that a range of user keys had at the moment of a snapshot read, in ascending order."""

    def __init__(self, keys: KeyRange, rows: list[SnapshotRow]) -> None:
        self.keys = keys
        self.rows = rows
        self.unfetched: set[bytes] = set()
        """The keys of the rows that lack their values."""

    def fetch(self, scan: ScannedRange) -> list[SnapshotRow] | None:
        """Return the rows that ``scan`` would fetch, or None if this range may lack some, or a needed value."""
        wanted, limit = scan.wanted, scan.fetch_limit
        common = self.keys.overlap(wanted)
        if common.is_empty() or (common.end != wanted.end if scan.reverse else common.start != wanted.start):
            return None
        rows = [row for row in self.rows if common.holds(row[0])]
        if common != wanted and len(rows) < limit:
            return None
        if scan.reverse:
            rows.reverse()
        rows = rows[:limit]
        return rows if scan.keys_only or self.unfetched.isdisjoint([row[0] for row in rows]) else None


class RangeSnapshotCall(SnapshotReadCall):
    """A snapshot read of ranges and keys. ``keys`` has a routing key for each of the request's ``items``."""

    def __init__(self, keys: Sequence[bytes], items: Sequence[bytes], deadline_us: int) -> None:
        super().__init__(keys, Consistency.SNAPSHOT, deadline_us)
        self.items = items


class RangeSnapshot:
    """Builds one ``RangeSnapshotCall``, and decodes its reply."""

    def __init__(self, shard_map: ShardMap, keys: Sequence[bytes]) -> None:
        self._shard_map = shard_map
        self._keys = keys
        self._queries: list[RangeQuery] = []
        self._ranges: list[tuple[KeyRange, int, int]] = []
        """Each range of user keys, with the start and the end of its parts in ``_queries``."""
        self._first_prefix = 0
        """The position in ``_queries`` at which the parts of ``add_prefixes`` begin."""

    def add_checks(self, scans: Sequence[ScannedRange]) -> None:
        """Request the keys and revisions that each scan covered, and one more key in each shard."""
        for scan in scans:
            parts = counted_parts(self._shard_map, scan.covered, scan.rows)
            self._add(
                scan.covered, [RangeQuery(part.span, part.within, count + 1, False, True) for part, count in parts]
            )

    def add_rows(self, scans: Sequence[ScannedRange], keys_max: int, keys_only: bool) -> None:
        """Request the rows that an attempt needs if it repeats ``scans``."""
        for pages in _without_repetitions(_join_pages(scans), keys_max):
            first, rows = pages[0], [row for page in pages for row in page.rows]
            # The next attempt may find more pages than this one.
            limit = min(keys_max + 1, 2 * sum([page.fetch_limit for page in pages]) - first.fetch_limit)
            is_partial = pages[-1].covered != pages[-1].wanted
            queries: list[RangeQuery] = []
            for part, count in counted_parts(self._shard_map, first.wanted, rows):
                share = min(limit, 2 * count + _SPARE_ROWS) if is_partial else limit
                queries.append(RangeQuery(part.span, part.within, share, first.reverse, keys_only))
            self._add(first.wanted, queries)

    def add_prefixes(self, prefixes: Sequence[KeyRange], with_rows: bool) -> None:
        """Request the first rows of each prefix, or else only the revisions of its shards. Call this last."""
        self._first_prefix = len(self._queries)
        for keys in prefixes:
            parts = parts_of(self._shard_map, keys)
            if len(self._queries) + len(parts) <= RANGE_CHECKS_MAX:
                limit = PREFIX_ROWS_MAX // len(parts) + _SPARE_ROWS if with_rows else 1
                queries = [RangeQuery(part.span, part.within, limit, False, not with_rows) for part in parts]
                if with_rows:
                    self._add(keys, queries)
                else:
                    self._queries += queries

    def _add(self, keys: KeyRange, queries: list[RangeQuery]) -> None:
        self._ranges.append((keys, len(self._queries), len(self._queries) + len(queries)))
        self._queries += queries

    def call(self, deadline_us: int) -> RangeSnapshotCall:
        """Return the call to submit. Raises ``TooLarge``."""
        check_range_count(len(self._queries))
        keys = [self._shard_map.routing_key(key) for key in self._keys]
        items = [encode_item(query.span.start, encode_query(query)) for query in self._queries]
        items += [encode_item(key) for key in keys]
        check_items_size(sum([len(item) for item in items]))
        return RangeSnapshotCall([query.span.start for query in self._queries] + keys, items, deadline_us)

    def values(self, call: RangeSnapshotCall) -> dict[bytes, tuple[bytes | None, Revision]]:
        """Return the value and the revision of each single key."""
        first = len(self._queries)
        return {
            key: (call.values[first + index], call.revisions[first + index]) for index, key in enumerate(self._keys)
        }

    def revisions(self, call: RangeSnapshotCall) -> list[tuple[KeyRange, Revision]]:
        """Return the routing keys of each part of a prefix, and a revision that its shard had reached."""
        positions = range(self._first_prefix, len(self._queries))
        return [(self._queries[index].span, call.revisions[index] - 1) for index in positions]

    def is_divided(self, call: RangeSnapshotCall) -> bool:
        """Returns whether the reply lacks the rows of a part, because a split has divided it."""
        return call.error is None and any(call.values[index] is None for index in range(len(self._queries)))

    def ranges(self, call: RangeSnapshotCall) -> list[KnownRange]:
        """Return what the reply shows of each range. No part may be divided."""
        return [self._known(call, keys, first, end) for keys, first, end in self._ranges]

    def _known(self, call: RangeSnapshotCall, keys: KeyRange, first: int, end: int) -> KnownRange:
        slot_bytes = self._shard_map.partitioning.slot_bytes
        rows: list[SnapshotRow] = []
        for index in range(first, end):
            query, encoded = self._queries[index], call.values[index]
            assert encoded is not None
            try:
                found = [(key[slot_bytes:], value, revision) for key, value, revision in decode_rows(encoded)]
            except ValueError:
                raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "the rows of a snapshot read are malformed") from None
            if len(found) >= query.limit:
                keys = keys.overlap(keys_through(keys, found[-1][0], query.reverse))
            rows += found
        return KnownRange(keys, sorted([row for row in rows if keys.holds(row[0])]))


def check_range_count(count: int) -> None:
    """Raise ``TooLarge`` if the scans of a transaction have more than ``RANGE_CHECKS_MAX`` parts."""
    if count > RANGE_CHECKS_MAX:
        raise TooLarge(
            f"the scans of a transaction cover {count} ranges of shards, above the limit of {RANGE_CHECKS_MAX}: "
            "scan less often, or give the keys a common {tag}"
        )


def is_unchanged(scan: ScannedRange, known: KnownRange) -> bool:
    """Returns whether the range that ``scan`` covered has the same keys and revisions in ``known``."""
    if known.keys != scan.covered:
        return False
    if scan.is_too_large:
        return len(known.rows) == len(scan.rows)
    return sorted([(row[0], row[2]) for row in scan.rows]) == [(row[0], row[2]) for row in known.rows]


def _join_pages(scans: Sequence[ScannedRange]) -> list[list[ScannedRange]]:
    """Group each scan with the following scans that continue it.

    In the next attempt those start at other keys, so they cannot be fetched separately.
    """
    groups: list[list[ScannedRange]] = []
    for scan in scans:
        if groups and _continues(groups[-1][-1], scan):
            groups[-1].append(scan)
        else:
            groups.append([scan])
    return groups


def _without_repetitions(groups: list[list[ScannedRange]], keys_max: int) -> list[list[ScannedRange]]:
    """Join the groups of pages that fetch all of overlapping ranges, and keep one of each other group that repeats."""
    whole: list[ScannedRange] = []
    limited: dict[tuple[KeyRange, bool, int], list[ScannedRange]] = {}
    for pages in groups:
        first = pages[0]
        if first.fetch_limit > keys_max and first.covered == first.wanted:
            whole.append(first)
        else:
            limited[first.wanted, first.reverse, sum([page.fetch_limit for page in pages])] = pages
    return [[scan] for scan in join_overlapping(whole)] + list(limited.values())


def _continues(earlier: ScannedRange, later: ScannedRange) -> bool:
    covered, wanted = earlier.covered, later.wanted
    if earlier.reverse != later.reverse or earlier.wanted.overlap(wanted) != wanted:
        return False
    if later.reverse:
        return wanted.start == earlier.wanted.start and wanted.end >= covered.start
    return wanted.end == earlier.wanted.end and wanted.start <= covered.end
