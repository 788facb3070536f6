"""One file of the log: preallocated at its full size, then written block by block with synced writes.

The file's size never changes, so a sync has to persist only the block itself. Unwritten parts read as zeros, which lets
recovery distinguish a block that a crash tore from one that the disk corrupted (``log.start``).
"""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import attrs

from shardraft.platform import durable, files
from shardraft.platform.durable import sync_directory
from shardraft.storage.log.blocks import BLOCK_HEADER_BYTES, SEAL_BYTES, Block, ItemKind
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.shard_logs import shard_item

_NAME: Final = re.compile(r"segment-(\d{8,10})")
SEGMENT_NUMBER_MAX: Final = 2**32 - 1
BLOCKS_IN_FLIGHT_MAX: Final = 16
"""The most blocks that may have an offset in a segment but not be durable yet.

At this limit, further batches wait and are then written as one block.
"""

PIECE_BYTES: Final = 1 << 20
"""How many bytes of zeros are written and synced in one step of preallocating the next segment (``Spare``).

A step occupies the disk for a few milliseconds.
"""
WRITE_BYTES: Final = 32 << 10
"""How many zeros one system call writes.

The page cache keeps the data of one call as a unit, and Linux accounts the whole unit as written (in
``/proc/<pid>/io``) when one byte of it changes. With calls of 1 MiB, every commit would be accounted as 1 MiB.
"""
BYTES_PER_SECOND_MAX: Final = 16 << 20
"""If the log grows faster than this, spare segments are only allocated, and not filled with zeros.

Such a log needs the disk's bandwidth, and its large blocks gain little from the zeros.
"""
_SPARE_NAME: Final = "spare"


class Spare:
    """The next segment, created in advance while commits continue.

    With a spare, a commit that starts a new segment waits only for its own synced write. The spare is filled with zeros
    because a file system marks preallocated space as unwritten, so the first synced write there would also have to
    commit the journal. The zeros are written in pieces, so that a commit waits for at most one piece
    (docs/internals/storage.md, "The log"). On any I/O error the spare is discarded.

    The file gets its segment name as soon as it is complete. That is safe because recovery deletes a last segment that
    has no head block.

    ``write_piece`` and ``take`` must be called on one thread. Any thread may call ``begin`` while neither is running.
    """

    def __init__(self, directory: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._path = directory / _SPARE_NAME
        """The path of the file while it is incomplete."""
        self._final_path = self._path
        """The path of the file once it is complete; equal to ``_path`` while there is no spare."""
        self._clock = clock
        self._begun_at = clock()
        self._wanted_bytes = 0
        """The size of the requested spare; 0 if none is requested."""
        self._made_bytes = 0
        """How much of the spare is durable. Reaches ``_wanted_bytes`` only after the rename is durable too."""
        self._writes_zeros = False
        self._is_disk_slow = False
        self._awaits_rename = False
        self.remove()

    @property
    def is_being_made(self) -> bool:
        """Whether a spare was requested and is not complete yet."""
        return self._made_bytes < self._wanted_bytes

    def begin(self, segment_bytes: int, final_path: Path, is_disk_slow: bool = False) -> None:
        """Request that the next segment file (the spare) be created in advance, with the size ``segment_bytes`` and the
        name ``final_path``. Called whenever a new segment is started.

        ``write_piece`` fills the file with zeros, which makes later synced writes to it faster. It only allocates the
        file if the time since the previous call shows that the log grows faster than ``BYTES_PER_SECOND_MAX``, or
        if ``is_disk_slow``: a sync for each piece would then take longer than the log needs to fill a segment.
        """
        assert self._wanted_bytes == 0, "the previous spare must have been taken or removed"
        seconds, self._begun_at = self._clock() - self._begun_at, self._clock()
        self._wanted_bytes = segment_bytes
        self._writes_zeros = not is_disk_slow and segment_bytes <= seconds * BYTES_PER_SECOND_MAX
        self._is_disk_slow = is_disk_slow
        self._final_path = final_path

    def write_piece(self) -> None:
        """Write and sync the next piece of the spare, if one is requested. Rename the file after the last piece."""
        if not self.is_being_made:
            return
        try:
            made_bytes = self._wanted_bytes if self._awaits_rename else self._made_bytes + self._make_piece()
            # A commit on this thread waits for the whole step, so on a slow disk a step has only one sync.
            self._awaits_rename = self._is_disk_slow and not self._awaits_rename
            if self._awaits_rename:
                return
            if made_bytes == self._wanted_bytes:
                self._path.rename(self._final_path)
                sync_directory(self._final_path.parent)
            self._made_bytes = made_bytes
        except OSError:
            self.remove()  # The disk is most likely full, and commits need the space more.

    def _make_piece(self) -> int:
        fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if self._made_bytes == 0:
                files.allocate(fd, self._wanted_bytes)
            size = self._wanted_bytes - self._made_bytes
            written = 0
            if self._writes_zeros:
                size = min(PIECE_BYTES, size)
                while written < size:
                    zeros = bytes(min(WRITE_BYTES, size - written))
                    written += os.pwrite(fd, zeros, self._made_bytes + written)
            durable.sync(fd)
            return size
        finally:
            os.close(fd)

    def take(self, bytes_min: int) -> bool:
        """Hand the spare over to the caller, if it is complete and has at least ``bytes_min`` bytes.

        Returns whether it was handed over. The file then already has its segment name.
        """
        if self._made_bytes == 0 or self.is_being_made or self._made_bytes < bytes_min:
            return False
        self._wanted_bytes = self._made_bytes = 0
        self._final_path = self._path
        return True

    def remove(self) -> None:
        """Delete the spare, complete or not, and cancel the request for it."""
        self._awaits_rename = False
        self._wanted_bytes = self._made_bytes = 0
        final_path, self._final_path = self._final_path, self._path
        try:
            self._path.unlink(missing_ok=True)
            final_path.unlink(missing_ok=True)
        except OSError:
            pass  # A leftover file is harmless: recovery deletes it, and the next spare overwrites it.


def segment_path(directory: Path, number: int) -> Path:
    return directory / f"segment-{number:08d}"


def segment_numbers(directory: Path) -> list[int]:
    """Return the numbers of the segments in a directory, in ascending order."""
    found = (_NAME.fullmatch(path.name) for path in directory.iterdir())
    return sorted(int(match[1]) for match in found if match is not None)


def write_all(fd: int, parts: tuple[bytes, ...], at: int) -> None:
    """Write the parts consecutively from offset ``at``. Raises ``OSError``.

    They are durable on return if ``fd`` was opened with ``O_DSYNC``. A write to a deleted file succeeds but is lost
    when the file is closed, so it raises ``FileNotFoundError``.
    """
    written = files.write_parts(fd, parts, at)
    if written < sum(map(len, parts)):
        # A full disk causes a short write, and usually reports the error only when the remainder is written.
        rest = memoryview(b"".join(parts))
        while rest := rest[written:]:
            at += written
            written = os.pwrite(fd, rest, at)
    durable.flush_drive_cache(fd)
    if os.fstat(fd).st_nlink == 0:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


@attrs.frozen(slots=True, eq=False)
class PlacedBlock:
    """An encoded block with its assigned offset in a segment. The block is not necessarily written yet."""

    segment: Segment
    fd: int
    """The file descriptor through which to write the block. No other block in flight uses the same descriptor."""
    at: int
    """The offset of the block in the segment."""
    parts: tuple[bytes, bytes, bytes]
    """The header, body and trailer."""
    released: tuple[int, ...] = ()
    """The numbers of the segments that this block releases. They may be deleted only once it is durable."""
    head: PlacedBlock | None = None
    """The segment's first block (its head), if this block starts a new segment. Both are written with one call."""
    placed_us: int = 0

    @property
    def begin(self) -> int:
        """The offset of the block's body in the segment."""
        return self.at + BLOCK_HEADER_BYTES

    @property
    def body(self) -> bytes:
        return self.parts[1]


class Segment:
    """One segment file. ``read`` reopens the file if it was closed.

    Appending a block takes three steps: ``place`` assigns its offset, ``write`` or a ``Writer`` writes it, and
    ``mark_durable`` records the result. Several blocks may be in flight after ``prepare`` has been called.

    Each block in flight uses a separately opened file. Linux reports a writeback error only once per open file,
    whichever write caused it, so with a shared file a failed write could appear to succeed.
    """

    __slots__ = ("_fds", "blocks", "end", "in_flight", "number", "path", "segment_bytes")

    def __init__(self, path: Path, number: int, end: int, blocks: int) -> None:
        """Open a segment file that has ``blocks`` valid blocks, which end at offset ``end``. Raises ``OSError``."""
        self.path = path
        self.number = number
        self.end = end
        """The offset of the next block. Blocks in flight are included."""
        self.blocks = blocks
        """The number of blocks placed so far, which is also the next block's number."""
        self.in_flight = 0
        """How many blocks have an offset but are not yet marked durable. Each needs its own descriptor in ``_fds``."""
        self._fds = [self._open()]
        self.segment_bytes = os.fstat(self._fds[0]).st_size

    def _open(self) -> int:
        # With O_DSYNC a write is durable when it returns, which is cheaper than a write and a separate sync.
        return os.open(self.path, os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC)

    def prepare(self) -> None:
        """Open the file once for each block that may be in flight. Raises ``OSError``."""
        while len(self._fds) < BLOCKS_IN_FLIGHT_MAX:
            self._fds.append(self._open())

    @classmethod
    def create(cls, directory: Path, number: int, segment_bytes: int) -> Segment:
        """Durably create a preallocated segment that reads as zeros. Raises ``OSError``, for example on a full disk."""
        assert number <= SEGMENT_NUMBER_MAX, "the segment number must fit in 32 bits"
        path = segment_path(directory, number)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            files.allocate(fd, segment_bytes)
            durable.sync(fd)
        finally:
            os.close(fd)
        sync_directory(directory)
        return cls(path, number, 0, 0)

    @classmethod
    def following(cls, directory: Path, number: int, segment_bytes: int, bytes_min: int, spare: Spare) -> Segment:
        """Open the spare as segment ``number`` if it is complete and has ``bytes_min`` bytes, or else create a segment.

        Raises ``OSError``.
        """
        if not spare.take(bytes_min):
            spare.remove()  # The new segment may need the disk space that the spare occupies.
            return cls.create(directory, number, segment_bytes)
        return cls(segment_path(directory, number), number, 0, 0)

    @property
    def free_bytes(self) -> int:
        """How many more bytes of blocks fit, leaving space for the seal block that ends the segment."""
        return self.segment_bytes - self.end - SEAL_BYTES

    def place(self, block: Block, released: tuple[int, ...] = (), head: PlacedBlock | None = None) -> PlacedBlock:
        """Encode a block and assign it the next offset. The caller must call ``mark_durable`` once it is durable."""
        assert self.in_flight < len(self._fds), "each block in flight needs its own file descriptor"
        fd = self._fds[self.blocks % len(self._fds)]
        parts = block.encode(self.number, self.blocks, self.in_flight)
        placed = PlacedBlock(self, fd, self.end, parts, released, head, now_us())
        self.end += block.block_bytes
        self.blocks += 1
        self.in_flight += 1
        return placed

    def write(self, placed: PlacedBlock) -> None:
        """Write a placed block, together with its head block if any. It is durable on return. Raises ``OSError``."""
        if placed.head is None:
            self._write(placed.parts, placed.at, placed.fd)
        else:
            self._write((*placed.head.parts, *placed.parts), placed.head.at, placed.fd)

    def mark_durable(self, placed: PlacedBlock) -> None:
        """Record that the oldest block in flight is durable, and its head block if any. Call in order of placement."""
        self.in_flight -= 1 if placed.head is None else 2

    def append(self, block: Block) -> None:
        """Place and write a block. It is durable on return. Raises ``OSError``."""
        placed = self.place(block)
        self.write(placed)
        self.mark_durable(placed)

    def seal(self, following: int) -> None:
        """Append the seal, which ends this segment and names the next one, ``following``. That segment must exist."""
        block = Block()
        block.add(ItemKind.SEAL, shard_item(following))
        self.append(block)
        while len(self._fds) > 1:
            os.close(self._fds.pop())

    def write_again(self, begin: int) -> None:
        """Rewrite and sync the blocks from offset ``begin`` on, in case they are only in the page cache."""
        self._write((self.read(begin, self.end - begin),), begin, self._fds[0])
        durable.sync(self._fds[0])

    def clear(self, end: int) -> None:
        """Erase the remains of torn blocks: durably write zeros from the end of the last valid block to ``end``."""
        self._write((bytes(end - self.end),), self.end, self._fds[0])

    def _write(self, parts: tuple[bytes, ...], at: int, fd: int) -> None:
        write_all(fd, parts, at)

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer at the end of the file. Raises ``OSError``."""
        if not self._fds:
            self._fds.append(self._open())
        return os.pread(self._fds[0], size, offset)

    def remove(self) -> None:
        """Close and delete the file."""
        self.close()
        self.path.unlink()

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())
