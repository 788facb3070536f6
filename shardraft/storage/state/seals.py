"""What a host keeps in memory about its runs: a seal for each leaf, and one filter for the keys of all runs.

A leaf has no checksum on disk, and neither have the LMDB pages that lead to it. So the host remembers the key of each
leaf, and its *seal*: the CRC-32 of the run up to and including that leaf. A read chooses its leaf from those keys, and
checks what LMDB returns against the seal. That proves the presence or absence of a key, whatever the pages contain.

The *filter* is a Bloom filter with one bit per run in each cell (``octets.probe_filter``). It names the runs that may
have a key, so a lookup reads no others.

A flush computes both from the leaves that it writes. A start computes them from the stored run, whose last seal must
equal the stored digest. This module is compiled, because its code runs for every key.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.octets.functions import add_to_filter, crc32, find_row, hash_rows, probe_filter
from shardraft.octets.plain import FILTER_BLOCK_CELLS, FILTER_PLANE_RUNS
from shardraft.storage.environment import CORRUPTION_ADVICE
from shardraft.storage.layout import INDEX_END, RunSum

LARGE_LEAF_BYTES_MIN: Final = 16 << 10
"""A leaf of at least this size has a single row, and is not read in search of another key."""
CELLS_PER_ROW_MIN: Final = 10
"""With this many cells for each row of a run, the filter names the run for at most 2 % of the keys that it lacks."""


class SealedRun:
    """The keys and seals of the leaves of one run. It never changes once the run is visible."""

    def __init__(self, number: int, database: Any) -> None:
        self.number = number
        self.database = database
        self.keys: list[bytes] = []
        self._seals: array[int] = array("I", [0])
        """The CRC-32 of the keys and leaves before each position."""
        self.offsets: array[int] = array("Q", [0])
        """The size of the leaves before each position, from which a start samples rows."""
        self.large: set[int] = set()
        """The positions of the large leaves."""

    @property
    def digest(self) -> RunSum:
        return len(self.keys), self._seals[-1]

    def add(self, leaves: Iterable[tuple[Any, Any]]) -> bytes:
        """Seal the next (key, leaf) pairs, and return the hashes of their rows for ``VisibleRuns.with_newest``."""
        hashes: list[bytes] = []
        for stored_key, leaf in leaves:
            key = bytes(stored_key)
            if key >= INDEX_END:  # The blocks of the key index have no rows.
                try:
                    hashes.append(hash_rows(leaf))
                except ValueError as error:
                    raise damaged_run(key) from error
                if len(leaf) >= LARGE_LEAF_BYTES_MIN:
                    self.large.add(len(self.keys))
            self.keys.append(key)
            self.offsets.append(self.offsets[-1] + len(leaf))
            self._seals.append(crc32(leaf, crc32(key, self._seals[-1])))
        return b"".join(hashes)

    def locate(self, db_key: bytes) -> int:
        """Return the position of the only leaf that can have ``db_key``, or -1 if none can."""
        position: int = bisect_left(self.keys, db_key)
        if position == len(self.keys) or (position in self.large and self.keys[position] != db_key):
            return -1
        return position

    def verify(self, position: int, leaf: Any) -> None:
        """Raise ``StorageError`` unless ``leaf`` is what was written at ``position``."""
        key = self.keys[position]
        if leaf is None or crc32(leaf, crc32(key, self._seals[position])) != self._seals[position + 1]:
            raise damaged_run(key)

    def find(self, transaction: Any, db_key: bytes) -> bytes | None:
        """Return the record of ``db_key``, which is empty for a deletion, or None if the run lacks the key."""
        position = self.locate(db_key)
        if position < 0:
            return None
        leaf = transaction.get(self.keys[position], None, self.database)
        self.verify(position, leaf)
        return find_row(leaf, db_key)


class RunCursor:
    """Moves over the leaves of a run like an LMDB cursor, but reads the disk only in ``value``, and verifies it."""

    def __init__(self, run: SealedRun, cursor: Any) -> None:
        self._run = run
        self._cursor = cursor
        self._position = -1
        self._leaf: Any = None
        self._leaf_position = -1
        """The position of ``_leaf``. A scan that skips slots often seeks within one leaf."""

    def set_range(self, db_key: bytes) -> bool:
        return self._move_to(bisect_left(self._run.keys, db_key))

    def next(self) -> bool:
        return self._move_to(self._position + 1)

    def prev(self) -> bool:
        return self._move_to(self._position - 1)

    def _move_to(self, position: int) -> bool:
        self._position = position
        return 0 <= position < len(self._run.keys)

    def key(self) -> bytes:
        """Return the key of the current leaf, which is empty beyond either end of the run."""
        return self._run.keys[self._position] if 0 <= self._position < len(self._run.keys) else b""

    def is_large(self) -> bool:
        return self._position in self._run.large

    def value(self) -> Any:
        if self._leaf_position != self._position:
            leaf = self._cursor.value() if self._cursor.set_range(self.key()) else None
            self._run.verify(self._position, leaf)
            self._leaf, self._leaf_position = leaf, self._position
        return self._leaf


class VisibleRuns:
    """The runs that reads search, newest first, and their filter. Readers share it, so it never changes."""

    def __init__(self, runs: tuple[SealedRun, ...] = (), planes: tuple[bytearray, ...] = ()) -> None:
        self.runs = runs
        self._planes = planes

    def find(self, transaction: Any, db_key: bytes) -> bytes | None:
        """Return the newest record of ``db_key``, which is empty for a deletion, or None if no run has the key."""
        named: int = probe_filter(self._planes, db_key)
        if named:
            for run in self.runs:
                if named >> run.number & 1 and (record := run.find(transaction, db_key)) is not None:
                    return record
        return None

    def leaves_for(self, db_key: bytes) -> list[tuple[SealedRun, bytes]]:
        """Return the run and the key of each leaf that ``find`` may read, newest first, without reading the disk."""
        named: int = probe_filter(self._planes, db_key)
        located = [(run, run.locate(db_key)) for run in self.runs if named >> run.number & 1]
        return [(run, run.keys[position]) for run, position in located if position >= 0]

    def without(self, number: int) -> VisibleRuns:
        """Return these runs except the run ``number``. A plane of the filter is freed with its last run."""
        runs = tuple([run for run in self.runs if run.number != number])
        used = {run.number // FILTER_PLANE_RUNS for run in runs}
        return VisibleRuns(runs, tuple([each if at in used else bytearray() for at, each in enumerate(self._planes)]))

    def with_newest(self, run: SealedRun, hashes: bytes) -> VisibleRuns:
        """Return these runs and the newer ``run``, for whose rows ``SealedRun.add`` has returned ``hashes``."""
        at, bit = run.number // FILTER_PLANE_RUNS, run.number % FILTER_PLANE_RUNS
        planes = list(self._planes) + [bytearray() for _ in range(len(self._planes), at + 1)]
        # The copy omits the bits of the last run that had this number.
        plane = planes[at].translate(bytes([cell & ~(1 << bit) for cell in range(256)]))
        plane = plane or bytearray(FILTER_BLOCK_CELLS)
        while len(plane) < CELLS_PER_ROW_MIN * (len(hashes) // 4):
            plane = plane + plane  # A key's block is now either its old one, or the copy of that.
        add_to_filter(plane, bit, hashes)
        planes[at] = plane
        return VisibleRuns((run, *self.runs), tuple(planes))


def next_leaves(
    runs: Sequence[RunCursor], after: bytes, leaves_max: int, bytes_max: int
) -> tuple[tuple[tuple[Any, ...], ...], bytes]:
    """Return leaves of each of ``runs`` that have all newest rows after the key ``after`` and up to some end.

    Also returns that end, which is reached with ``leaves_max`` leaves of one run, or ``bytes_max`` in all. The run that
    is furthest behind is always read next, so that a large record is not read and verified before its turn.
    """
    found: list[list[Any]] = [[] for _ in runs]
    behind = sorted([(run.key(), number) for number, run in enumerate(runs) if run.set_range(after + b"\0")])
    end, is_full = after, False
    while behind:
        key, number = behind.pop(0)
        run = runs[number]
        # Beyond the end, and under a newer row, only a leaf with other rows can contribute.
        if not (is_full or key == end) or not run.is_large():
            found[number].append(run.value())
            bytes_max -= len(run.value())
        if not is_full:
            end, is_full = key, bytes_max <= 0 or len(found[number]) >= leaves_max
            if run.next() and not is_full:
                insort(behind, (run.key(), number))
    return tuple([tuple(leaves) for leaves in found]), end


def damaged_run(key: bytes) -> StorageError:
    return StorageError(f"a run of flushed keys is damaged near key {key[:64]!r}: {CORRUPTION_ADVICE}")
