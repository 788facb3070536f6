"""Reads the log at startup: verifies every block of every segment, and distinguishes crash leftovers from corruption.

A crash can leave only the following (docs/internals/storage.md, "Torn blocks"):

- Torn blocks at the end of the newest segment, and intact blocks after a torn one. Blocks are reported as durable in
  order, so none of these was acknowledged, and they are dropped.
- A newest segment without an intact head block: the file was created, but its first write did not complete.
- A missing or torn seal in the segment before the newest, which is sealed only after the newest one's head is durable.
- Segments that a block has released, but that were not deleted yet.

Anything else is corruption, and the host refuses to start.

A segment reads as zeros until it is written, and disks write sectors atomically. So a torn block has a sector of zeros,
or lacks its end. A block that shows neither sign but fails its checksum was written completely and corrupted later, and
may have been acknowledged (etcd makes the same distinction in ``wal/decoder.go``). Each header also records how many
earlier blocks were still in flight, and a block that a later header shows as durable cannot be torn.

Errors call ``format`` on each path, because a compiled f-string would bypass the ``__format__`` of a pinned path.
"""

from __future__ import annotations

import struct
from itertools import pairwise
from pathlib import Path
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.raft.entry import HEADER as ENTRY_HEADER
from shardraft.raft.entry import EntryError, NewerEntryFormat, decode_entry
from shardraft.storage.inspection import REPLACE_HOST
from shardraft.storage.log.blocks import (
    BLOCK_EXTRA_BYTES,
    BLOCK_HEADER_BYTES,
    SEAL_BYTES,
    BlockHeader,
    ItemKind,
    items,
    read_body,
    read_header,
    shows_durable,
)
from shardraft.storage.log.segment import segment_numbers, segment_path
from shardraft.storage.log.shard_logs import ShardLogs
from shardraft.types import Index, ShardId

SECTOR_BYTES: Final = 512
"""The smallest unit that a disk writes atomically. A disk with larger sectors loses multiples of this."""
_NUMBER: Final = struct.Struct("<I")
_HEAD: Final = struct.Struct("<16sIII")
_ZEROS: Final = bytes(SECTOR_BYTES)


@attrs.frozen(slots=True)
class SegmentHead:
    """The content of the ``HEAD`` item in a segment's first block."""

    cluster_id: bytes
    host: int
    segment_bytes: int
    """The size of this segment's file, which lets recovery detect truncation."""
    blocks_before: int
    """How many blocks the previous segment has, not counting its seal."""
    present: tuple[int, ...]
    """The numbers of the earlier segments that existed when this segment was started."""


def encode_head(head: SegmentHead) -> bytes:
    fixed = _HEAD.pack(head.cluster_id, head.host, head.segment_bytes, head.blocks_before)
    return fixed + struct.pack(f"<{len(head.present)}I", *head.present)


def _decode_head(content: bytes) -> SegmentHead:
    present = struct.unpack_from(f"<{(len(content) - _HEAD.size) // 4}I", content, _HEAD.size)
    cluster_id, host, segment_bytes, blocks_before = _HEAD.unpack_from(content)
    return SegmentHead(cluster_id, host, segment_bytes, blocks_before, present)


@attrs.frozen(slots=True)
class FoundSegment:
    """A segment whose blocks were all verified at startup."""

    number: int
    path: Path
    end: int
    """The offset at which the last valid block ends."""
    rewrite_from: int
    """The offset from which blocks are not known to have been durable.

    These are the last valid block, and the blocks that were in flight when it was built.
    """
    blocks: int
    torn_end: int
    """The offset at which the remains of torn blocks end; equal to ``end`` if there are none."""
    is_sealed: bool


@attrs.frozen(slots=True)
class FoundLog:
    """The result of ``read_log``: the log's segments in ascending order, and the shards' logs in them."""

    segments: tuple[FoundSegment, ...]
    logs: ShardLogs
    leftovers: tuple[Path, ...]
    """The segment files that are not part of the log, and may be deleted."""


def read_log(directory: Path, cluster_id: bytes, host: int) -> FoundLog:
    """Read and verify the whole log, without writing anything.

    Raises ``StorageError`` for a corrupt or foreign log, and ``OSError`` if a read fails.
    """
    numbers = segment_numbers(directory)
    leftovers: list[Path] = []
    if len(numbers) > 1 and not _has_head(segment_path(directory, numbers[-1])):
        leftovers.append(segment_path(directory, numbers.pop()))
    if not numbers:
        raise StorageError(f"{format(directory)} holds no segment of a log, its contents were lost: {REPLACE_HOST}")
    # The newest segment is read twice. The first pass finds which other segments belong to the log. A segment that was
    # released for deletion may still exist, but need not be intact and must not be read.
    newest = _SegmentReader(directory, numbers[-1], ShardLogs(), newest=numbers[-1])
    newest.read()
    present = _check_present(directory, newest, numbers)
    _check_owner(directory, newest.head, cluster_id, host)
    logs = ShardLogs()
    readers = [_SegmentReader(directory, number, logs, newest=newest.number) for number in present]
    for reader in readers:
        reader.read()
    _check_blocks(readers)
    _check_complete(directory, logs)
    logs.rebuild_ranges()
    leftovers += [segment_path(directory, number) for number in numbers if number not in present]
    return FoundLog(tuple(reader.found() for reader in readers), logs, tuple(leftovers))


def _has_head(path: Path) -> bool:
    with path.open("rb") as file:
        start = file.read(BLOCK_HEADER_BYTES)
        header = _header_at(path, start, 0, 0)
        rest = header.body_bytes + BLOCK_EXTRA_BYTES - BLOCK_HEADER_BYTES if header is not None else 0
        return header is not None and read_body(start + file.read(rest), 0, header) is not None


def _header_at(path: Path, content: bytes, at: int, number: int) -> BlockHeader | None:
    try:
        return read_header(content, at)
    except StorageError as error:
        raise StorageError(f"{format(path)}, block {number}: {error}") from None


def _check_present(directory: Path, newest: _SegmentReader, numbers: list[int]) -> list[int]:
    """Return the numbers of the log's segments in ascending order, according to the newest segment.

    Raises ``StorageError`` if one of them is not in ``numbers``.
    """
    present = {*newest.head.present, newest.number} - newest.released
    if newest.following is not None:
        present.add(newest.following)
    for missing in sorted(present - {*numbers}):
        path = segment_path(directory, missing)
        what = "has lost its first block" if path.exists() else "is missing"
        raise StorageError(f"{format(path)} {what}, the log of this host needs it: {REPLACE_HOST}")
    return sorted(present)


def _check_blocks(readers: list[_SegmentReader]) -> None:
    """Check that each segment has as many blocks as the head of its immediate successor records."""
    for before, reader in pairwise(readers):
        if before.number == reader.number - 1 and before.blocks - before.is_sealed != reader.head.blocks_before:
            raise StorageError(
                f"{format(before.path)} has {before.blocks} blocks and had {reader.head.blocks_before}: {REPLACE_HOST}"
            )


def _check_owner(directory: Path, head: SegmentHead, cluster_id: bytes, host: int) -> None:
    if (head.cluster_id, head.host) != (cluster_id, host):
        raise StorageError(
            f"{format(directory)} holds segments of host {head.host} of cluster {head.cluster_id.hex()}, but belongs "
            f"to host {host} of cluster {cluster_id.hex()}: put back the directory that belongs here"
        )


def _check_complete(directory: Path, logs: ShardLogs) -> None:
    """Check that every live entry was found, and that terms never decrease.

    This must run after all segments are read. Until then the index may have gaps for entries in deleted segments, which
    a later block moves or drops.
    """
    for shard, log in sorted(logs.logs.items()):
        before = log.base_term
        for index, (position, term) in enumerate(zip(log.positions, log.terms, strict=True), log.base + 1):
            if not position:
                raise StorageError(f"{_name_entry(directory, shard, index)} is missing: {REPLACE_HOST}")
            if term < before:
                where = _name_entry(directory, shard, index)
                raise StorageError(f"{where} has a lower term than the one before: {REPLACE_HOST}")
            before = term


class _SegmentReader:
    """Verifies the blocks of one segment, and applies them to ``logs`` in order."""

    def __init__(self, directory: Path, number: int, logs: ShardLogs, *, newest: int) -> None:
        self.path = segment_path(directory, number)
        self.number = number
        self._logs = logs
        self._newest = newest
        self._content = b""
        self._end = 0
        self._begins: list[int] = []
        self._last_in_flight = 0
        self._torn_end = 0
        self.blocks = 0
        self.released: set[int] = set()
        self.following: int | None = None
        """The number of the next segment, from this segment's seal; None if no seal was read."""
        self.head = SegmentHead(b"", 0, 0, 0, ())

    @property
    def is_sealed(self) -> bool:
        return self.following is not None

    def found(self) -> FoundSegment:
        return FoundSegment(
            self.number, self.path, self._end, self._rewrite_from, self.blocks, self._torn_end, self.is_sealed
        )

    @property
    def _rewrite_from(self) -> int:
        return self._begins[max(0, self.blocks - 1 - self._last_in_flight)] if self._begins else 0

    def read(self) -> None:
        self._content = self.path.read_bytes()
        if not self._content:
            raise StorageError(f"{format(self.path)} is empty (0 bytes), its contents were lost: {REPLACE_HOST}")
        self._read_blocks()
        self._torn_end = self._end
        if not self.blocks:
            raise self._damaged("its first block is damaged or missing")
        if len(self._content) != self.head.segment_bytes:
            sizes = f"{len(self._content)} bytes of {self.head.segment_bytes}"
            raise StorageError(f"{format(self.path)} was truncated to {sizes}: {REPLACE_HOST}")
        rest = self._content[self._end :].rstrip(b"\0")
        if rest:
            self._torn_end = self._end + len(rest)
            self._check_torn(rest)
        self._content = b""

    def _read_blocks(self) -> None:
        """Apply the blocks in order, up to the seal or the first invalid block."""
        while not self.is_sealed:
            header = _header_at(self.path, self._content, self._end, self.blocks)
            if header is None or header.segment != self.number or header.number != self.blocks:
                return
            body = read_body(self._content, self._end, header)
            if body is None:
                return
            self._apply_block(header, body)

    def _apply_block(self, header: BlockHeader, body: bytes) -> None:
        listed: set[ShardId] = set()
        for kind, start, end in items(body):
            if kind in (ItemKind.ENTRY, ItemKind.MOVED_ENTRY):
                self._verify_entry(body[start:end])
            elif kind == ItemKind.HEAD:
                self.head = _decode_head(body[start:end])
            elif kind == ItemKind.BOUNDS:
                listed.add(_NUMBER.unpack_from(body, start)[0])
            elif kind == ItemKind.RELEASE:
                self.released.add(_NUMBER.unpack_from(body, start)[0])
            elif kind == ItemKind.SEAL:
                self.following = _NUMBER.unpack_from(body, start)[0]
        if self.blocks == 0:
            self._logs.retain_only(listed)
        try:
            self._logs.apply_block(self.number, self._end + BLOCK_HEADER_BYTES, body)
        except StorageError as error:
            raise StorageError(f"{format(self.path)}, block {self.blocks}: {error}") from error
        self._begins.append(self._end)
        self._last_in_flight = header.in_flight
        self._end += len(body) + BLOCK_EXTRA_BYTES
        self.blocks += 1

    def _verify_entry(self, encoded: bytes) -> None:
        _, _, _, _, shard, _, index, _, _ = ENTRY_HEADER.unpack_from(encoded)
        verify_entry(self.path, shard, index, encoded)

    def _check_torn(self, rest: bytes) -> None:
        """Raise ``StorageError`` unless a crash can explain ``rest``, the data after the last valid block."""
        if self.is_sealed or self.number < self._newest - 1:
            raise self._damaged("and it was intact when the next segment was started")
        if self.number < self._newest and len(rest) > SEAL_BYTES:
            raise self._damaged("where nothing but a seal may be missing")
        header = read_header(self._content, self._end)
        if header is None:
            looks_torn = len(rest) < BLOCK_HEADER_BYTES or self._lacks_a_sector(self._end + BLOCK_HEADER_BYTES)
        else:
            block_end = self._end + BLOCK_EXTRA_BYTES + header.body_bytes
            lacks_its_end = not self._content[block_end - 1 : block_end].strip(b"\0")  # No block ends with a zero.
            looks_torn = lacks_its_end or self._lacks_a_sector(block_end)
        if not looks_torn or shows_durable(self._content, self._end, self.number, self.blocks):
            raise self._damaged("which a crash cannot cause")

    def _lacks_a_sector(self, end: int) -> bool:
        """Returns whether, in some sector, all bytes between the last valid block and offset ``end`` are zeros."""
        at = self._end
        while at < end:
            sector_end = (at // SECTOR_BYTES + 1) * SECTOR_BYTES
            if self._content[at : min(sector_end, end)] == _ZEROS[: min(sector_end, end) - at]:
                return True
            at = sector_end
        return False

    def _damaged(self, why: str) -> StorageError:
        where = f"{self._end} (block {self.blocks})"
        return StorageError(f"{format(self.path)} is damaged at {where}, {why}: {REPLACE_HOST}")


def verify_entry(path: Path, shard: ShardId, index: Index, encoded: bytes) -> None:
    """Raise ``StorageError`` unless ``encoded`` is an intact entry of ``shard`` at ``index``."""
    try:
        entry = decode_entry(encoded, shard)
    except EntryError as error:
        advice = "start the newer version that wrote it" if isinstance(error, NewerEntryFormat) else REPLACE_HOST
        raise StorageError(f"{_name_entry(path, shard, index)}: {error}; {advice}") from error
    if entry.index != index:
        raise StorageError(f"{_name_entry(path, shard, index)} says that its index is {entry.index}: {REPLACE_HOST}")


def _name_entry(path: Path, shard: ShardId, index: Index) -> str:
    """Name an entry for an error. Call it only then: formatting a path costs more than verifying the entry."""
    return f"{format(path)}: the entry of shard {shard} at {index}"
