"""``SegmentedLog``: the entries, hard states and compaction bases of all shards of a host, in append-only segments.

All pending batches are written as one block with one sync, and several blocks may be in flight
(docs/internals/storage.md, "The log"). Compaction advances a shard's *base* and drops the entries up to it. A segment
is deleted once no shard needs an entry in it.

A shard that rarely writes could keep old segments alive that are mostly filled with compacted entries of busy shards.
So while the segments are much larger than the live entries, each commit moves a bounded number of live entries from the
oldest segment to the newest.

The index of entry locations is kept in memory, at 20 bytes per entry.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.platform.durable import replace_file
from shardraft.raft.ready import HardState, LogSummary
from shardraft.storage.environment import explain_failure
from shardraft.storage.inspection import REPLACE_HOST
from shardraft.storage.layout import FORMAT_BYTES, check_format, encode_format
from shardraft.storage.log.blocks import Block, ItemKind
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.segment import PlacedBlock, Segment
from shardraft.storage.log.segments import Mover, Segments
from shardraft.storage.log.shard_logs import (
    OFFSET_MASK,
    SEGMENT_SHIFT,
    ShardLog,
    ShardLogs,
    add_batches,
    base_item,
    bytes_of,
    hard_state_item,
    shard_item,
)
from shardraft.storage.log.start import FoundLog, read_log, verify_entry
from shardraft.types import Identity, Index, ShardId, Term
from shardraft.wire.stored import decode_identity, encode_identity

BLOCK_BYTES_MAX: Final = 64 << 20
"""A commit with more entry bytes than this is split between batches into several blocks, each with its own sync."""
LOOP_BLOCK_BYTES_MAX: Final = 1 << 20
"""A commit with more entry bytes than this runs on the log thread: it would block the main loop for over 1 ms."""
_IDENTITY_NAME: Final = "identity"


@attrs.frozen(slots=True)
class StoredLog:
    """One shard's log as recovered from disk."""

    hard_state: HardState
    summary: LogSummary


@attrs.frozen(slots=True, eq=False)
class _OpenLog:
    """The state of a ``SegmentedLog`` that exists only between ``recover`` and ``close``."""

    segments: Segments
    logs: ShardLogs
    mover: Mover


class SegmentedLog:
    """The log of all shards of a host.

    Two threads commit to it, but never at the same time. The main loop calls ``begin_commit`` and ``end_commit``, and a
    block is in flight between the two calls. The log thread calls ``commit``, ``reset`` and ``remove``, only while no
    block is in flight. Any thread may call ``read_entries``.

    After a write has failed, every later write raises the same error. A retry would be unsafe, because a sync that
    follows a failed one can report success although the data was lost ("fsyncgate").
    """

    def __init__(self, path: Path) -> None:
        """``path`` is the log's directory. Nothing is read yet."""
        self.path = path
        self._name = format(path)
        """The path as errors show it. A compiled f-string would bypass the ``__format__`` of a pinned path."""
        self._found: FoundLog | None = None
        """The result of ``inspect``, until ``recover`` consumes it."""
        self._open: _OpenLog | None = None
        self._failure: str | None = None
        """The error message of a failed write. Never cleared, not even by ``recover``."""
        self._lock = threading.Lock()
        """Held while entries are read and while the in-memory index changes; never held during a disk write."""

    # Identity

    @classmethod
    def create(cls, path: Path, identity: Identity) -> None:
        """Durably create an empty log in an empty directory. Raises ``OSError``."""
        Segments.create(path, identity)
        replace_file(path / _IDENTITY_NAME, encode_format(b"log") + encode_identity(identity))

    def check_format(self) -> None:
        with self._naming("format"):
            check_format(self._read_identity()[:FORMAT_BYTES], b"log")

    def read_identity(self) -> Identity:
        with self._naming("identity"):
            return decode_identity(self._read_identity()[FORMAT_BYTES:])

    def write_identity(self, identity: Identity) -> None:
        try:
            replace_file(self.path / _IDENTITY_NAME, encode_format(b"log") + encode_identity(identity))
        except OSError as error:
            raise self._failed(error) from error

    def _read_identity(self) -> bytes:
        try:
            return (self.path / _IDENTITY_NAME).read_bytes()
        except FileNotFoundError as error:
            raise StorageError(f"the file is missing: {REPLACE_HOST}") from error
        except OSError as error:
            raise self._unreadable(error) from error

    @contextmanager
    def _naming(self, what: str) -> Iterator[None]:
        try:
            yield
        except StorageError as error:
            raise StorageError(f"{format(self.path / _IDENTITY_NAME)}, {what}: {error}") from error

    # Recovery

    def inspect(self) -> None:
        """Read and verify the whole log without writing to it, and save the result for ``recover``.

        Raises ``StorageError``.
        """
        identity = self.read_identity()
        try:
            self._found = read_log(self.path, identity.cluster_id, identity.host)
        except OSError as error:
            raise self._unreadable(error) from error

    def recover(self) -> dict[ShardId, StoredLog]:
        """Repair what a crash left behind, open the log for writing, and return the log of each shard.

        Raises ``StorageError``.
        """
        if self._failure is not None:
            raise StorageError(self._failure)
        self.close()
        if self._found is None:
            self.inspect()
        found, self._found = self._found, None
        assert found is not None, "inspect must have stored its result"
        try:
            segments = Segments(self.path, self.read_identity(), found)
        except OSError as error:
            raise self._failed(error) from error
        with self._lock:
            self._open = _OpenLog(segments, found.logs, Mover(found.logs, segments))
        return {shard: StoredLog(log.hard_state, log.summary()) for shard, log in sorted(found.logs.logs.items())}

    # Writing

    def begin_commit(self, batches: Sequence[LogBatch]) -> PlacedBlock | None:
        """Build one block from the batches, and assign its offset. Raises ``StorageError``.

        The caller writes the block, and calls ``end_commit`` once it is durable, in the order of the ``begin_commit``
        calls. At most ``BLOCKS_IN_FLIGHT_MAX`` blocks may be in flight.

        Returns None if the caller must use ``commit`` instead: the batches are large, they do not fit in the newest
        segment, or entries are due to be moved.

        The in-memory index is updated at once, before the block is written. That is safe because Raft reads an entry
        from the store only after it is durable (``raft.log``), and because this block moves no entries.
        """
        opened = self._writable()
        if opened.mover.is_due or sum([bytes_of(batch) for batch in batches]) > LOOP_BLOCK_BYTES_MAX:
            return None
        block = Block()
        only_appends = add_batches(block, opened.logs, batches)
        if not opened.segments.has_space(block):
            return None
        placed = opened.segments.place(block, opened.logs)
        if only_appends:
            writes = [write for batch in batches for write in batch.writes]
            with self._lock:
                opened.logs.apply_appends(placed.segment.number, placed.begin, writes)
        else:
            self._apply_block(opened, placed)
        return placed

    def end_commit(self, placed: PlacedBlock) -> Callable[[], None] | None:
        """Record that a block from ``begin_commit`` is durable.

        If the block released segments (recorded that they may be deleted), returns a function that deletes them, to be
        run on the log thread. Otherwise returns None.
        """
        released = self._mark_durable(self._writable(), placed)
        return partial(self._delete, released) if released else None

    def _delete(self, released: list[Segment]) -> None:
        try:
            for segment in released:
                segment.remove()
        except OSError as error:
            raise self._failed(error) from error

    def has_unneeded(self) -> bool:
        """Returns whether the next commit, even an empty one, allows segments to be deleted."""
        return self._open is not None and self._failure is None and self._open.segments.has_unneeded

    def prepare(self) -> Callable[[], None] | None:
        """Return the next background step for the log thread, or None if there is none.

        A step writes the final block (the seal) of the previous segment, or preallocates a piece of the next segment.
        It takes a few milliseconds, and may run while blocks are in flight. Call this method again after each step.
        """
        if self._open is None or self._failure is not None:
            return None
        segments = self._open.segments
        if segments.needs_seal:
            return self._seal
        return segments.spare.write_piece if segments.spare.is_being_made else None

    def _seal(self) -> None:
        try:
            self._writable().segments.seal()
        except OSError as error:
            raise self._failed(error) from error

    def fail_commit(self, error: OSError) -> StorageError:
        """Record that writing a block from ``begin_commit`` failed, and return the error to report.

        All later writes are refused.
        """
        return self._failed(error)

    def commit(self, batches: Sequence[LogBatch]) -> None:
        """Durably write the batches in order: as one block, or several if they are large. Raises ``StorageError``."""
        opened = self._writable()
        waiting: list[LogBatch] = []
        waiting_bytes = 0
        for batch in batches:
            batch_bytes = bytes_of(batch)
            if waiting and waiting_bytes + batch_bytes > BLOCK_BYTES_MAX:
                self._commit(opened, waiting, waiting_bytes)
                waiting, waiting_bytes = [], 0
            waiting.append(batch)
            waiting_bytes += batch_bytes
        self._commit(opened, waiting, waiting_bytes)

    def _commit(self, opened: _OpenLog, batches: list[LogBatch], commit_bytes: int) -> None:
        block = Block()
        try:
            opened.mover.add_moves(block, commit_bytes)
        except OSError as error:
            raise self._failed(error) from error
        add_batches(block, opened.logs, batches)
        self._write(opened, block)
        opened.mover.finish_moves()

    def reset(self, shard: ShardId, index: Index, term: Term) -> HardState:
        """Drop all entries of a shard and set its base to (``index``, ``term``), atomically and durably.

        Returns the new hard state, which has the same term and vote, and ``index`` as its ``commit_index``.
        """
        opened = self._writable()
        log = opened.logs.logs.get(shard)
        kept = log.hard_state if log is not None else HardState()
        hard_state = HardState(kept.current_term, kept.voted_for, index)
        block = Block()
        block.add(ItemKind.RESET, base_item(shard, index, term))
        block.add(ItemKind.HARD_STATE, hard_state_item(shard, hard_state))
        self._write(opened, block)
        return hard_state

    def remove(self, shard: ShardId) -> None:
        """Drop the entries, base and hard state of a shard whose replica was removed, atomically and durably."""
        block = Block()
        block.add(ItemKind.REMOVAL, shard_item(shard))
        self._write(self._writable(), block)

    def _writable(self) -> _OpenLog:
        assert self._open is not None, "the log must be recovered before it is written"
        if self._failure is not None:
            raise StorageError(self._failure)
        return self._open

    def _write(self, opened: _OpenLog, block: Block) -> None:
        """Write and sync a block on the log thread, and then delete the segments that it released."""
        if not block and not opened.segments.has_unneeded:
            return
        try:
            placed = opened.segments.place(block, opened.logs)
            opened.segments.write(placed, opened.logs)
            # Update the in-memory index only after the write. The block may move entries out of old segments, and
            # another thread may read those entries at any time.
            self._apply_block(opened, placed)
        except OSError as error:
            raise self._failed(error) from error
        self._delete(self._mark_durable(opened, placed))

    def _apply_block(self, opened: _OpenLog, placed: PlacedBlock) -> None:
        with self._lock:
            opened.logs.apply_block(placed.segment.number, placed.begin, placed.body)

    def _mark_durable(self, opened: _OpenLog, placed: PlacedBlock) -> list[Segment]:
        placed.segment.mark_durable(placed)
        opened.segments.latest_write_us = now_us() - placed.placed_us
        if not placed.released and not opened.logs.has_freed:
            return []
        with self._lock:
            return opened.segments.release(placed.released, opened.logs)

    def _failed(self, error: OSError) -> StorageError:
        self._failure = explain_failure(self.path, error)
        return StorageError(self._failure)

    # Reading

    def read_entries(self, shard: ShardId, low: Index, high: Index, bytes_max: int) -> list[bytes]:
        """Return the encoded entries in [``low``, ``high``), up to ``bytes_max`` bytes but at least one entry.

        Raises ``StorageError`` for an entry that is not in the log, or is corrupt on disk.
        """
        entries: list[bytes] = []
        with self._lock:
            opened = self._open
            log = None if opened is None else opened.logs.logs.get(shard)
            if opened is None or log is None or low <= log.base:
                raise StorageError(f"{self._name}: the entry of shard {shard} at {low} is compacted and cannot be read")
            for index in range(low, high):
                if index > log.last:
                    raise StorageError(f"{self._name}: the log of shard {shard} has no entry at {index}")
                size = log.sizes[index - log.base - 1]
                bytes_max -= size
                if bytes_max < 0 and entries:
                    break
                entries.append(self._read_entry(opened.segments, log, shard, index, size))
        return entries

    def _read_entry(self, segments: Segments, log: ShardLog, shard: ShardId, index: Index, size: int) -> bytes:
        position = log.positions[index - log.base - 1]
        number = position >> SEGMENT_SHIFT
        try:
            encoded = segments.read(number, position & OFFSET_MASK, size)
        except OSError as error:
            raise self._unreadable(error) from error
        verify_entry(segments.path(number), shard, index, encoded)
        return encoded

    @property
    def held_bytes(self) -> int:
        """The total size of the log's segments on disk, excluding the preallocated spare segment."""
        return 0 if self._open is None else self._open.segments.held_bytes

    def _unreadable(self, error: OSError) -> StorageError:
        return StorageError(f"{self._name} cannot be read ({error}): check the disk, then start the host again")

    def close(self) -> None:
        """Close the log's files. ``recover`` opens them again."""
        with self._lock:
            if self._open is not None:
                self._open.segments.close()
                self._open = None
