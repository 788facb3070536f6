"""Writes the key index (``key_index``): with each flush and merge, and in the background for rows that it lacks.

The marker has two sets of database keys. Flushes and merges update the blocks of the main tree for the *tracked* keys.
A range becomes tracked before it is built, and *complete* once the build has added all rows that the main tree had. A
merge writes a run's rows before its blocks, so a build in between never adds a key whose deletion was already indexed.
Builds and sweeps persist no position: they restart after a crash.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Final

from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, Record, encode_record
from shardraft.octets.blocks import Block
from shardraft.octets.functions import first_index_key, merge_index, pack_index
from shardraft.shards.keyspace import SLOT_BYTES, prefix_range
from shardraft.storage.environment import Transaction
from shardraft.storage.layout import (
    INDEX_BLOCK_PREFIX,
    INDEX_END,
    INDEX_MARKER_KEY,
    SHARD_KEY,
    encode_index_marker,
)
from shardraft.storage.state.block_sizes import ONE_BLOCK, PAGE_BLOCK_BYTES, is_underfull, join_pages, pages_of
from shardraft.storage.state.digests import STEP_BYTES_MAX, DigestedTree
from shardraft.storage.state.key_index import Bounds, block_at, bounds_of, covers, ranges_in
from shardraft.storage.state.lookups import TreeCursor
from shardraft.storage.state.merge_schedule import cost_of_index_entries, count_in
from shardraft.storage.state.reading import StateReader
from shardraft.storage.state.runs import DELETED, Row
from shardraft.storage.state.seals import RunCursor

REPACKED_BLOCKS: Final = 8
"""A block that overflows or becomes underfull is repacked with its successors, this many blocks in all.

An overflow then leaves nine blocks 89 % full, where dividing the one block would leave two half empty.
"""
MERGED_PAGES_MAX: Final = 256
"""About how many pages of blocks one step of a sweep reads, and one step of a merge after a block of each run."""
WRITTEN_PAGES_MAX: Final = 512
"""A step of a merge ends once it has written about this many pages of blocks."""
FLUSHED_PAGES_MAX: Final = 8192
"""A flush that would rewrite more pages of blocks in the main tree is written as a run, which is merged in steps."""
BUILT_ROWS_MAX: Final = 4096
"""The most rows that one step of a build reads, which takes about 20 ms."""
SLOT_ROWS_MAX: Final = 32
"""The most rows that a build reads from one slot before it turns to the slot with the lowest unread user key."""
_HEAD_BYTES: Final = SHARD_KEY.size + SLOT_BYTES


def blocks_of(changes: Mapping[bytes, Mapping[bytes, Record | None]], bytes_max: int) -> list[Block]:
    """Return the blocks for changed records, which are given by namespace prefix and routing key."""
    return pack_index(
        tuple([(prefix, tuple(each), tuple(each.values())) for prefix, each in changes.items()]), bytes_max
    )


def rows_for_run(changes: Mapping[bytes, Mapping[bytes, Record | None]]) -> Iterator[Row]:
    """Return the ascending rows that store the blocks of a run of ``changes``."""
    return map(row_of, join_pages(blocks_of(changes, PAGE_BLOCK_BYTES), may_change=False))


def row_of(block: Block) -> Row:
    db_key = INDEX_BLOCK_PREFIX + block[0]
    return db_key, encode_record(db_key[SHARD_KEY.size :], Stored(0, block[1]))


class Indexer:
    """Maintains the blocks and the marker in the main tree. Used only on the state thread.

    ``changing`` opens a write transaction that also persists the digests.
    """

    def __init__(
        self, state: StateReader, tree: DigestedTree, changing: Callable[[], AbstractContextManager[Transaction]]
    ) -> None:
        self._state = state
        self._tree = tree
        self._changing = changing
        self._tracked, state.indexed = state.read_index_marker()
        self._kept = self._tracked
        """The keys whose entries are written. During a sweep, they are fewer than the tracked keys."""
        self._swept_to = b""
        """The user key at which the current sweep continues."""
        self._building: Bounds = ()
        self._unbuilt: list[tuple[bytes, bytes, bytes]] = []
        """A heap of what the current build has yet to read: a lower bound on the user keys, and a range of rows.

        Reading the lowest user keys first concentrates the entries of one step in few blocks.
        """

    def rows_for_tree(self, changes: Mapping[bytes, Mapping[bytes, Record | None]]) -> list[Row] | None:
        """Return the writes that index a flush directly to the main tree, or None if they exceed the limit."""
        for _, block in blocks_of(changes, ONE_BLOCK) if self._kept else ():
            with self._state.reading(self._tree.name) as transaction:
                stopped_at, rows = self._rows_for(transaction, block, FLUSHED_PAGES_MAX)
            return rows if stopped_at is None else None
        return []

    def merge(self, transaction: Transaction, runs: Sequence[int], start: bytes) -> tuple[bytes | None, int]:
        """Merge some blocks of the numbered ``runs``, newest first, into the main tree, from the user key ``start`` on.

        Returns the user key at which to continue or None at the end, and the cost (``merge_schedule``).
        """
        if not self._kept:
            return None, 0
        blocks, end = _next_blocks(self._state.run_cursors(transaction, runs), start)
        for _, changes in merge_index(blocks, start, end, None, ONE_BLOCK, False):
            stopped_at, rows = self._rows_for(transaction, changes, WRITTEN_PAGES_MAX, prefetches=True)
            self._tree.put(transaction, rows)
            merged = merge_index((changes,), start, stopped_at or end, None, ONE_BLOCK, False)
            return stopped_at or end or None, cost_of_index_entries(sum(count_in(block) for _, block in merged))
        return end or None, 0

    def _rows_for(
        self, transaction: Transaction, changes: bytes, pages_max: int | None, *, prefetches: bool = False
    ) -> tuple[bytes | None, list[Row]]:
        """Compute the writes that merge the block ``changes`` into the blocks of the main tree.

        Returns the first user key that ``pages_max`` left unmerged, if any, and the writes in ascending order.
        """
        cursor = self._state.tree_cursor(transaction)
        last_block = _last_block(cursor)
        if prefetches:
            cursor = TreeCursor(self._state.prefetcher.cursor(transaction, self._tree.name), self._tree.verifier)
        rows: dict[bytes, Record] = {}
        key = first_index_key(changes, b"")
        pages = 0
        while key is not None and (pages_max is None or pages < pages_max):
            old: list[Block] = []
            if last_block is not None:
                cursor.set_range(INDEX_BLOCK_PREFIX + min(key, last_block))
                old = _blocks_from(cursor, 1)
            new = self._merged(changes, key, old, last_block)
            if new != old and old and old[0][0] != last_block and (len(new) > 1 or any(map(is_underfull, new))):
                old += _blocks_from(cursor, REPACKED_BLOCKS - 1)
                new = self._merged(changes, key, old, last_block)
            pages += _replace(rows, old, new)
            key = first_index_key(changes, old[-1][0] + b"\0") if old and old[-1][0] != last_block else None
        return key, sorted(rows.items())

    def _merged(self, changes: bytes, key: bytes, old: list[Block], last_block: bytes | None) -> list[Block]:
        """Return the replacement for the adjacent blocks ``old``, with the changes from ``key`` on that they cover."""
        is_last = not old or old[-1][0] == last_block
        start = min(key, first_index_key(old[0][1], b"") or b"") if old else key
        end = b"" if is_last else old[-1][0] + b"\0"
        blocks = (changes, *[block for _, block in old])
        if len(old) == 1 and len(old[0][1]) > PAGE_BLOCK_BYTES:
            # Divide a large block only when it grows, so that overwriting its keys never rewrites it.
            whole = merge_index(blocks, start, end, self._kept, ONE_BLOCK, False)
            if not whole or pages_of(whole[0]) <= pages_of(old[0]):
                return whole
        # Fill the blocks at the end completely: if keys ascend, no later key is added to them.
        return join_pages(merge_index(blocks, start, end, self._kept, PAGE_BLOCK_BYTES, not is_last), may_change=True)

    # Background work

    def build(self, owned: list[tuple[bytes, bytes]]) -> bool:
        """Do one step of indexing the ``owned`` ranges that are incomplete. Returns False if there are none.

        Every run must have its blocks.
        """
        if not self._unbuilt:
            lacking = bounds_of(each for each in owned if not covers(self._state.indexed, *each))
            if not lacking:
                return False
            self._building, self._unbuilt = lacking, [(b"", start, end) for start, end in ranges_in(lacking)]
            self._tracked, self._kept = _union(self._tracked, lacking), _union(self._kept, lacking)
        with self._changing() as transaction:
            for _, block in blocks_of(self._next_keys(self._state.tree_cursor(transaction)), ONE_BLOCK):
                self._tree.put(transaction, self._rows_for(transaction, block, None)[1])
            complete = self._state.indexed if self._unbuilt else _union(self._state.indexed, self._building)
            self._put_marker(transaction, complete)
        self._state.indexed = complete
        return True

    def _next_keys(self, cursor: TreeCursor) -> dict[bytes, dict[bytes, Record | None]]:
        """Read the next rows of the build. Each is verified, because its key gets a new checksum in the index."""
        found: dict[bytes, dict[bytes, Record | None]] = {}
        unbuilt, rows_left, bytes_left = self._unbuilt, BUILT_ROWS_MAX, STEP_BYTES_MAX
        while unbuilt and rows_left > 0 and bytes_left > 0:
            _, start, end = heapq.heappop(unbuilt)
            if not cursor.set_range(start) or cursor.key() >= end:
                continue
            slot_end = prefix_range(cursor.key()[:_HEAD_BYTES]).end
            if slot_end < end:
                heapq.heappush(unbuilt, (b"", slot_end, end))
            start = cursor.key()  # A range may span several namespaces.
            prefix = start[: SHARD_KEY.size]
            keys = found.setdefault(prefix, {})
            for key, record in islice(cursor.rows(start, min(end, slot_end)), SLOT_ROWS_MAX):
                keys[key] = record[:HEADER_BYTES]
                rows_left, bytes_left = rows_left - 1, bytes_left - len(record)
                if bytes_left <= 0:
                    break
            heapq.heappush(unbuilt, (key[SLOT_BYTES:], prefix + key + b"\0", min(end, slot_end)))
        return found

    def sweep(self, owned: list[tuple[bytes, bytes]]) -> bool:
        """Do one step of deleting the entries outside the ``owned`` ranges. Returns False if there are none.

        The keys of different shards interleave in the index, so a sweep reads all blocks.
        """
        kept = bounds_of(each for each in owned if covers(self._tracked, *each))
        if kept == self._tracked:
            return False
        if kept != self._kept:
            self._kept, self._swept_to, self._unbuilt = kept, b"", []
        rows: dict[bytes, Record] = {}
        complete = bounds_of(each for each in owned if covers(self._state.indexed, *each))
        with self._changing() as transaction:
            cursor = self._state.tree_cursor(transaction)
            old: list[Block] = []
            pages, is_found = 0, cursor.set_range(INDEX_BLOCK_PREFIX + self._swept_to)
            while is_found and pages < MERGED_PAGES_MAX and (following := _blocks_from(cursor, 1)):
                old += following
                pages += pages_of(following[0])
            blocks = tuple([block for _, block in old])
            new = join_pages(merge_index(blocks, b"", b"", kept, PAGE_BLOCK_BYTES, True), may_change=True)
            _replace(rows, old, new)
            self._tree.put(transaction, sorted(rows.items()))
            if pages >= MERGED_PAGES_MAX:
                self._swept_to = old[-1][0] + b"\0"
            else:
                self._tracked = kept
            self._put_marker(transaction, complete)
        self._state.indexed = complete
        return True

    def forget(self, transaction: Transaction, start: bytes, end: bytes) -> None:
        """Stop tracking a range that has never had rows. Otherwise a sweep would read all blocks for its entries."""
        if covers(self._tracked, start, end):
            self._tracked, self._kept, self._building, self._state.indexed = (
                _without(bounds, start, end)
                for bounds in (self._tracked, self._kept, self._building, self._state.indexed)
            )
            self._put_marker(transaction, self._state.indexed)

    def _put_marker(self, transaction: Transaction, complete: Bounds) -> None:
        marker = Stored(0, encode_index_marker(self._tracked, complete))
        self._tree.put(transaction, [(INDEX_MARKER_KEY, encode_record(INDEX_MARKER_KEY[SHARD_KEY.size :], marker))])


def _union(one: Bounds, other: Bounds) -> Bounds:
    return bounds_of(ranges_in(one) + ranges_in(other))


def _without(bounds: Bounds, start: bytes, end: bytes) -> Bounds:
    return bounds_of(
        part for low, high in ranges_in(bounds) for part in ((low, min(high, start)), (max(low, end), high))
    )


def _blocks_from(cursor: RunCursor | TreeCursor, count: int) -> list[Block]:
    """Return up to ``count`` blocks from the cursor's position on, and move the cursor past them."""
    blocks: list[Block] = []
    while len(blocks) < count and (block := block_at(cursor)) is not None:
        blocks.append(block)
        cursor.next()
    return blocks


def _next_blocks(runs: list[RunCursor], start: bytes) -> tuple[tuple[bytes, ...], bytes]:
    """Return blocks of ``runs``, in their order, that have all entries from the user key ``start`` up to some end.

    Also returns that end, which is empty if no entries follow. The run that is furthest behind is always read next, so
    that few blocks are read beyond the end, however the keys are spread over the runs.
    """
    found: list[list[bytes]] = [[] for _ in runs]
    behind = [(start, number) for number, run in enumerate(runs) if run.set_range(INDEX_BLOCK_PREFIX + start)]
    pages = 0
    while behind and pages < MERGED_PAGES_MAX:
        number = heapq.heappop(behind)[1]
        for block in _blocks_from(runs[number], 1):
            pages += pages_of(block) if found[number] else 0
            found[number].append(block[1])
            heapq.heappush(behind, (block[0] + b"\0", number))
    return tuple([block for blocks in found for block in blocks]), behind[0][0] if behind else b""


def _last_block(cursor: TreeCursor) -> bytes | None:
    """Return the last user key in the blocks of the main tree, or None if it has no blocks."""
    cursor.set_range(INDEX_END)
    block = block_at(cursor) if cursor.prev() else None
    return None if block is None else block[0]


def _replace(rows: dict[bytes, Record], old: list[Block], new: list[Block]) -> int:
    """Add the writes that replace the blocks ``old`` with ``new`` to ``rows``. Unchanged blocks are not written.

    Returns the number of pages written or freed, whichever is larger.
    """
    if new == old:
        return 0
    removed, added = [block for block in old if block not in new], [block for block in new if block not in old]
    rows.update((INDEX_BLOCK_PREFIX + block[0], DELETED) for block in removed)
    rows.update(map(row_of, added))
    return max(sum(map(pages_of, removed)), sum(map(pages_of, added)))
