"""The format of the key index, and reads from it. ``indexing`` writes it.

With hash partitioning, rows are sorted by slot. The *key index* lists the database keys of all namespaces of the host
in the order of their user keys, so that a range of user keys takes one seek per run, whatever the number of shards. It
consists of *blocks* (``octets.blocks``), each stored as a record under its last user key, in the namespace 0.

- Each run has the blocks of exactly its own rows, including deletions. The main tree has the blocks of its rows. So the
  newest entry of a key also shows where its row is, and no other run is searched.
- The main tree may also have entries that no shard owns any more, so a read selects the ranges of its shards.
- The *marker* lists the ranges of database keys for which the index is complete. It is read for no others.

Blocks and the marker are ordinary records, so they are verified like rows (``lookups``, ``seals``).
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any, Final, TypeAlias

from shardraft.errors import StorageError
from shardraft.kv.records import HEADER_BYTES, Record
from shardraft.kv.scan import KEY_BYTES, ROW_BYTES, IndexedKeys, keys_after, keys_through
from shardraft.kv.time_slice import TimeSlice
from shardraft.octets.blocks import count_deletions
from shardraft.octets.functions import first_index_key, list_index
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.storage.environment import CORRUPTION_ADVICE
from shardraft.storage.layout import INDEX_BLOCK_PREFIX, INDEX_END, SHARD_KEY
from shardraft.storage.state.lookups import TreeCursor
from shardraft.storage.state.seals import RunCursor, SealedRun

Bounds: TypeAlias = tuple[bytes, ...]
"""A set of database keys, as the ascending starts and ends of ranges that do not touch."""

_PREFIX_BYTES: Final[int] = SHARD_KEY.size
_HEAD_BYTES: Final[int] = SHARD_KEY.size + SLOT_BYTES
_ENTRY_BYTES: Final = 32
"""The typical size of an entry in a block, from which the work of reading a block is estimated."""
_PARTS_PER_SAMPLE: Final = 8
"""Reads count the shadowed entries in one of this many parts, because that takes as long as reading the part twice."""
_parts_passed: Final = itertools.count()
"""Shared by all reads, so that those of a few parts are sampled too."""


def bounds_of(ranges: Iterable[tuple[bytes, bytes]]) -> Bounds:
    """Return the union of ranges [start, end) of database keys."""
    bounds: list[bytes] = []
    for start, end in sorted(ranges):
        if start >= end:
            continue
        if bounds and start <= bounds[-1]:
            bounds[-1] = max(bounds[-1], end)
        else:
            bounds += (start, end)
    return tuple(bounds)


def ranges_in(bounds: Bounds) -> list[tuple[bytes, bytes]]:
    return list(zip(bounds[::2], bounds[1::2], strict=True))


def covers(bounds: Bounds, start: bytes, end: bytes) -> bool:
    """Returns whether all of the range [``start``, ``end``) is inside ``bounds``."""
    position = bisect_right(bounds, start)
    return position % 2 == 1 and end <= bounds[position]


def block_at(cursor: RunCursor | TreeCursor) -> tuple[bytes, bytes] | None:
    """Return the last user key and the verified block at a cursor, or None if the cursor is not at a block."""
    db_key = cursor.key()
    if not db_key.startswith(INDEX_BLOCK_PREFIX):
        return None
    return db_key[_PREFIX_BYTES + 1 :], bytes(cursor.value()[HEADER_BYTES:])


def may_have_keys(run: RunCursor, within: KeyRange) -> bool:
    """Returns False if the blocks of a run show that it has no row for these user keys."""
    run.set_range(INDEX_BLOCK_PREFIX + within.start)
    found = block_at(run)
    if found is None:
        return run.set_range(b"") and run.key() >= INDEX_END  # Runs from before the index have no blocks.
    return within.holds(first_index_key(found[1], within.start) or within.start)


class _Source:
    """The position of a read in the blocks of one run, or of the main tree."""

    __slots__ = ("_cursor", "_reverse", "block", "edge", "run")

    def __init__(self, cursor: RunCursor | TreeCursor, run: SealedRun | None, reverse: bool) -> None:
        self._cursor = cursor
        self._reverse = reverse
        self.run = run
        """None for the main tree."""
        self.block = b""
        self.edge = b""
        """The block's last user key in the direction of the read."""

    def begin(self, within: KeyRange) -> bool:
        """Move to the first block that may have keys in ``within``. Returns whether there is one."""
        cursor = self._cursor
        db_key = INDEX_BLOCK_PREFIX + within.start
        if self._reverse:
            db_key = INDEX_BLOCK_PREFIX + within.end if within.end else INDEX_END
        is_found = cursor.set_range(db_key) and self._load()
        if not self._reverse:
            return is_found
        return (is_found and self.edge < within.end) or self.advance()

    def advance(self) -> bool:
        """Move to the next block. Returns whether there is one."""
        return (self._cursor.prev() if self._reverse else self._cursor.next()) and self._load()

    def _load(self) -> bool:
        found = block_at(self._cursor)
        if found is None:
            return False
        self.block = found[1]
        self.edge = (first_index_key(self.block, b"") or b"") if self._reverse else found[0]
        return True


def _count_shadowed(sources: list[_Source], part: KeyRange, bounds: Bounds) -> int:
    """Return the number of entries in ``part`` of the runs' current blocks that a newer run shadows.

    The main tree is left out, because during a merge it also has the runs' live entries.
    """
    blocks = tuple([source.block for source in sources if source.run is not None])
    if len(blocks) < 2:
        return 0
    stored = sum([len(list_index((block,), part.start, part.end, bounds)[0]) for block in blocks])
    return stored - len(list_index(blocks, part.start, part.end, bounds)[0])


class IndexRead:
    """One read of the index, in a read transaction whose default database is the main tree."""

    def __init__(
        self, transaction: Any, reverse: bool, with_records: bool, rows_max: int, bytes_max: int, time_slice: TimeSlice
    ) -> None:
        self._transaction = transaction
        self._reverse = reverse
        self._with_records = with_records
        self._rows_max = rows_max
        self._bytes_max = bytes_max
        self._time_slice = time_slice
        self.db_keys: list[bytes] = []
        self.dead_rows = 0
        """The deletions in the blocks that the read has passed, plus an estimate of the shadowed entries."""
        self.row_bytes = 0
        """The size of the records that were read, with their routing keys."""
        self._records: list[Record] = []
        self._record_bytes = 0

    def read(self, runs: Sequence[SealedRun], tree: TreeCursor, bounds: Bounds, within: KeyRange) -> IndexedKeys:
        """Read the keys inside ``bounds``; see ``host.ports.Store.read_index``. ``runs`` must be newest first."""
        transaction, reverse = self._transaction, self._reverse
        self._time_slice.count_read()
        sources = [_Source(RunCursor(run, transaction.cursor(run.database)), run, reverse) for run in runs]
        sources.append(_Source(tree, None, reverse))
        sources = [source for source in sources if source.begin(within)]
        last: bytes | None = None
        block_bytes = 0
        while sources:
            # All keys up to the nearest edge are in the current blocks.
            edges = [source.edge for source in sources]
            edge = max(edges) if reverse else min(edges)
            rest = keys_after(within, edge, reverse)
            part = within if rest is None else keys_through(within, edge, reverse)
            db_keys, origins = list_index(tuple([source.block for source in sources]), part.start, part.end, bounds)
            if reverse:
                db_keys.reverse()
                origins = origins[::-1]
            if self._take(db_keys, origins, sources) < len(db_keys):
                last = self.db_keys[-1][_HEAD_BYTES:]
                break
            if rest is None:
                break
            for source in sources:
                if source.edge == edge:
                    block_bytes += len(source.block)
                    if source.run is not None:
                        self.dead_rows += count_deletions(source.block)
            if len(runs) > 1 and next(_parts_passed) % _PARTS_PER_SAMPLE == 0:
                self.dead_rows += _PARTS_PER_SAMPLE * _count_shadowed(sources, part, bounds)
            is_full = self._is_full() or block_bytes // _ENTRY_BYTES * KEY_BYTES > self._bytes_max
            if is_full or not self._time_slice.count_read():
                last = edge
                break
            sources = [source for source in sources if source.edge != edge or source.advance()]
            within = rest
        keys = [db_key[_PREFIX_BYTES:] for db_key in self.db_keys]
        spent_bytes = KEY_BYTES * max(len(keys), block_bytes // _ENTRY_BYTES) + ROW_BYTES * len(self._records)
        return IndexedKeys(keys, self._records, last, spent_bytes + self._record_bytes)

    def _is_full(self) -> bool:
        return len(self.db_keys) >= self._rows_max or self._record_bytes > self._bytes_max

    def _take(self, db_keys: list[bytes], origins: bytes, sources: list[_Source]) -> int:
        """Add the first of ``db_keys`` to the result until it is full, and return their number."""
        count = min(len(db_keys), self._rows_max - len(self.db_keys))
        if self._with_records:
            for position in range(count):
                self._add_record(db_keys[position], sources[origins[position]])
                if self._record_bytes > self._bytes_max or not self._time_slice.count_read():
                    count = position + 1
                    break
        while count < len(db_keys) and db_keys[count][_HEAD_BYTES:] == db_keys[count - 1][_HEAD_BYTES:]:
            if self._with_records:
                self._add_record(db_keys[count], sources[origins[count]])
            count += 1
        self.db_keys += db_keys[:count]
        return count

    def _add_record(self, db_key: bytes, source: _Source) -> None:
        run = source.run
        found: Any = self._transaction.get(db_key) if run is None else run.find(self._transaction, db_key)
        if not found:
            raise StorageError(
                f"the key index has the key {db_key[_HEAD_BYTES:][:64]!r}, but its row is missing: {CORRUPTION_ADVICE}"
            )
        record: bytes = found if isinstance(found, bytes) else found.tobytes()  # Faster than calling ``bytes``.
        self._time_slice.count_bytes(len(record))
        self._records.append(record)
        self._record_bytes += len(record) - HEADER_BYTES
        self.row_bytes += len(db_key) - _PREFIX_BYTES + len(record)
