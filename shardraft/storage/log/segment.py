"""One file of the log: made at its full size, then written block by block, each synced as it is written.

A file of its full size makes a sync one write: nothing but the block itself has to reach the disk. What was not
written yet is zeros, by which a block that a crash tore is told from one that the disk damaged (``log.start``).
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import attrs

from shardraft.platform import files
from shardraft.storage.directory import sync_directory
from shardraft.storage.log.blocks import BLOCK_HEADER_BYTES, SEAL_BYTES, Block, ItemKind
from shardraft.storage.log.shard_logs import shard_item

_NAME: Final = re.compile(r"segment-(\d{8,10})")
SEGMENT_NUMBER_MAX: Final = 2**32 - 1
BLOCKS_IN_FLIGHT_MAX: Final = 16
"""Blocks of a segment that are placed and not known to be durable; who has more waits, and joins them into one."""

PIECE_BYTES: Final = 1 << 20
"""Zeros that are written and synced at a time: some milliseconds of a disk."""
WRITE_BYTES: Final = 32 << 10
"""Zeros in one call. What a call writes lies together in memory from then on, and Linux counts all of that as written
(in ``/proc/<pid>/io``) for each byte that is changed in it; a megabyte at a time, each commit counted as one."""
BYTES_PER_SECOND_MAX: Final = 16 << 20
"""Of a log that grows faster every byte counts, and its large blocks gain little; the room for it is only reserved."""
_SPARE_NAME: Final = "spare"


class Spare:
    """A segment of zeros that is made before it is needed, piece by piece, beside the commits.

    So a commit that needs a new segment waits for one synced write, its own. A file system remembers of reserved room
    that nothing was written to it, and a synced write has to change that in its journal too. Where zeros were written a
    sync is one write. They are written a piece at a time, so that no commit waits for more than one of them
    (docs/storage.md, "The log"). If anything goes wrong with it, there is none.

    It gets its name as soon as it is whole; a start deletes a last segment that nothing was written to. ``begin`` may
    be called on any thread while ``go_on`` and ``take`` are not at work, which belong to one.
    """

    def __init__(self, directory: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._path = directory / _SPARE_NAME
        """Where it is made."""
        self._becomes = self._path
        self._clock = clock
        self._begun_at = clock()
        self._wanted_bytes = 0
        self._made_bytes = 0
        self._is_filled = False
        self.remove()

    @property
    def is_being_made(self) -> bool:
        """Whether ``go_on`` has something to do."""
        return self._made_bytes < self._wanted_bytes

    def begin(self, segment_bytes: int, becomes: Path) -> None:
        """A segment of that size was begun, and so will the next be, at ``becomes``: want that."""
        assert self._wanted_bytes == 0, "the one before was taken or removed"
        seconds, self._begun_at = self._clock() - self._begun_at, self._clock()
        self._wanted_bytes = segment_bytes
        self._is_filled = segment_bytes <= seconds * BYTES_PER_SECOND_MAX
        self._becomes = becomes

    def go_on(self) -> None:
        """Make the next piece, durably, if one is wanted."""
        if not self.is_being_made:
            return
        try:
            made_bytes = self._made_bytes + self._make_piece()
            if made_bytes == self._wanted_bytes:
                self._path.rename(self._becomes)
                sync_directory(self._becomes.parent)
            self._made_bytes = made_bytes
        except OSError:
            self.remove()  # A full disk, most likely: the log needs that room more.

    def _make_piece(self) -> int:
        fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if self._made_bytes == 0:
                files.allocate(fd, self._wanted_bytes)
            size = self._wanted_bytes - self._made_bytes
            written = 0
            if self._is_filled:
                size = min(PIECE_BYTES, size)
                while written < size:
                    zeros = bytes(min(WRITE_BYTES, size - written))
                    written += os.pwrite(fd, zeros, self._made_bytes + written)
            files.sync(fd)
            return size
        finally:
            os.close(fd)

    def take(self, bytes_min: int) -> bool:
        """Whether it is whole and has room for so much; it is the caller's then, under its name."""
        if self._made_bytes == 0 or self.is_being_made or self._made_bytes < bytes_min:
            return False
        self._wanted_bytes = self._made_bytes = 0
        self._becomes = self._path
        return True

    def remove(self) -> None:
        """Delete what there is of it."""
        self._wanted_bytes = self._made_bytes = 0
        becomes, self._becomes = self._becomes, self._path
        try:
            self._path.unlink(missing_ok=True)
            becomes.unlink(missing_ok=True)
        except OSError:
            pass  # It is in nobody's way: a start deletes it, and the next one is written over it.


def segment_path(directory: Path, number: int) -> Path:
    return directory / f"segment-{number:08d}"


def segment_numbers(directory: Path) -> list[int]:
    """The segments that a directory holds, ascending."""
    found = (_NAME.fullmatch(path.name) for path in directory.iterdir())
    return sorted(int(match[1]) for match in found if match is not None)


def write_all(fd: int, parts: tuple[bytes, ...], at: int) -> None:
    """Write the parts one behind the other from ``at``. Raises ``OSError``."""
    written = files.write_parts(fd, parts, at)
    if written < sum(map(len, parts)):
        # A disk that takes only a part, because it is full, mostly says so when the rest is written.
        rest = memoryview(b"".join(parts))
        while rest := rest[written:]:
            at += written
            written = os.pwrite(fd, rest, at)
    files.flush_drive_cache(fd)


@attrs.frozen(slots=True, eq=False)
class PlacedBlock:
    """A block that has its place at ``at`` in a segment: what is to be written there, and durable before it counts.

    ``fd`` is for it alone while it is under way. ``parts`` are its header, its body, and what stands behind it;
    ``gone`` the segments that it calls gone; ``head`` the first block of a new segment, which is written with it.
    """

    segment: Segment
    fd: int
    at: int
    parts: tuple[bytes, bytes, bytes]
    gone: tuple[int, ...] = ()
    head: PlacedBlock | None = None

    @property
    def begin(self) -> int:
        """Where its body begins."""
        return self.at + BLOCK_HEADER_BYTES

    @property
    def body(self) -> bytes:
        return self.parts[1]


class Segment:
    """A segment, which ``read`` opens when it was closed.

    ``end`` is where the next block begins, ``blocks`` its number, ``free_bytes`` what fits.

    A block is placed, then written, here or by whoever writes its ``parts``, several at a time; those that were placed
    and did not land yet are ``in_flight``. ``prepare`` comes before more than one is.

    Each of them is written through an open file of its own: the kernel tells of a page that it could not write once
    to every open file, whichever of several writes is at fault.
    """

    __slots__ = ("_fds", "blocks", "end", "in_flight", "number", "path", "segment_bytes")

    def __init__(self, path: Path, number: int, end: int, blocks: int) -> None:
        """Open a segment whose blocks were read. Raises ``OSError``."""
        self.path = path
        self.number = number
        self.end = end
        self.blocks = blocks
        self.in_flight = 0
        self._fds = [self._open()]
        self.segment_bytes = os.fstat(self._fds[0]).st_size

    def _open(self) -> int:
        # What a write returns for is on the disk, and one call is cheaper than two.
        return os.open(self.path, os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC)

    def prepare(self) -> None:
        """Let several blocks be under way. Raises ``OSError``."""
        while len(self._fds) < BLOCKS_IN_FLIGHT_MAX:
            self._fds.append(self._open())

    @classmethod
    def create(cls, directory: Path, number: int, segment_bytes: int) -> Segment:
        """Make a segment of zeros. Raises ``OSError``, for one when the disk has no room for all of it."""
        assert number <= SEGMENT_NUMBER_MAX, "a segment a second would take a century"
        path = segment_path(directory, number)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            files.allocate(fd, segment_bytes)
            files.sync(fd)
        finally:
            os.close(fd)
        sync_directory(directory)
        return cls(path, number, 0, 0)

    @classmethod
    def following(cls, directory: Path, number: int, segment_bytes: int, bytes_min: int, spare: Spare) -> Segment:
        """The spare one, if it has room for ``bytes_min``, else a new one. Raises ``OSError``."""
        if not spare.take(bytes_min):
            spare.remove()  # The room that it has may be all there is.
            return cls.create(directory, number, segment_bytes)
        return cls(segment_path(directory, number), number, 0, 0)

    @property
    def free_bytes(self) -> int:
        """How many bytes of blocks fit before the seal."""
        return self.segment_bytes - self.end - SEAL_BYTES

    def place(self, block: Block, gone: tuple[int, ...] = (), head: PlacedBlock | None = None) -> PlacedBlock:
        """Give a block the next place; ``landed`` when it is durable."""
        assert self.in_flight < len(self._fds), "a block under way has an open file of its own"
        fd = self._fds[self.blocks % len(self._fds)]
        placed = PlacedBlock(self, fd, self.end, block.encode(self.number, self.blocks, self.in_flight), gone, head)
        self.end += block.block_bytes
        self.blocks += 1
        self.in_flight += 1
        return placed

    def write(self, placed: PlacedBlock) -> None:
        """Write a block that was placed; it is durable on return. Raises ``OSError``."""
        if placed.head is None:
            self._write(placed.parts, placed.at, placed.fd)
        else:
            self._write((*placed.head.parts, *placed.parts), placed.head.at, placed.fd)

    def landed(self, placed: PlacedBlock) -> None:
        """The block that was placed longest ago is durable, and those before it are."""
        self.in_flight -= 1 if placed.head is None else 2

    def append(self, block: Block) -> None:
        """Write a block; it is durable on return. Raises ``OSError``."""
        placed = self.place(block)
        self.write(placed)
        self.landed(placed)

    def seal(self, following: int) -> None:
        """Say that nothing follows here, but in ``following``, which is there."""
        block = Block()
        block.add(ItemKind.SEAL, shard_item(following))
        self.append(block)
        while len(self._fds) > 1:
            os.close(self._fds.pop())

    def write_again(self, begin: int) -> None:
        """Write what was read from ``begin`` to the end of the last block, so that it is on the disk for certain."""
        self._write((self.read(begin, self.end - begin),), begin, self._fds[0])
        files.sync(self._fds[0])

    def clear(self, end: int) -> None:
        """Zeros, durable, from the end of the last block to ``end``: what a crash left of one that was torn."""
        self._write((bytes(end - self.end),), self.end, self._fds[0])

    def _write(self, parts: tuple[bytes, ...], at: int, fd: int) -> None:
        write_all(fd, parts, at)

    def read(self, offset: int, size: int) -> bytes:
        """What lies there; shorter at the end of the file. Raises ``OSError``."""
        if not self._fds:
            self._fds.append(self._open())
        return os.pread(self._fds[0], size, offset)

    def remove(self) -> None:
        """Close and delete it."""
        self.close()
        self.path.unlink()

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())
