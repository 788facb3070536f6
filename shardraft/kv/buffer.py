"""The write buffer: changes that are applied but not yet flushed to the store.

Writes go to the *active* layer. A flush turns it into the *flushing* layer, and starts a new active one. Until the
flush is durable, a read checks the active layer, then the flushing layer, then the store.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from itertools import compress, islice
from operator import not_
from typing import Final

from shardraft.kv.records import Record
from shardraft.kv.scan import Scan, skip_scan
from shardraft.octets.functions import put_records
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision

ENTRY_BYTES: Final = 160
"""The approximate memory overhead of one buffered key: the object headers of key and record, and a dict slot.

Without it, a buffer of tiny values would use many times its memory limit.
"""

RUN_KEYS_MAX: Final = 16_384
"""The most keys in one sorted run. Sorting them takes about 5 ms, and a full buffer has about a dozen runs."""
_RUN_GROWTH: Final = 4
"""A new sorted run is merged with the previous run, unless the previous run is at least this many times as long.

So there are few runs, and each key is moved only a few times.
"""


class Missing(Enum):
    """The result of ``WriteBuffer.find`` for a key that is not buffered. None cannot be used: it means deleted."""

    MISSING = 0


MISSING: Final = Missing.MISSING


class Layer:
    """One layer of the write buffer: the records of changed keys.

    Keys are sorted only when a scan needs them, so writes do not pay for it. A layer may have hundreds of thousands of
    keys, so they are sorted in bounded runs, which the scan merges as it reads.
    """

    __slots__ = ("_has_deletes", "_runs", "_seen_keys", "_unsorted", "changes", "size_bytes")

    def __init__(self) -> None:
        self.changes: dict[bytes, Record | None] = {}
        """The latest record of each key, or None if it was deleted. Keys are never removed."""
        self.size_bytes = 0
        self._has_deletes = False
        self._runs: list[list[bytes]] = []
        self._unsorted: list[bytes] = []
        self._seen_keys = 0
        """The number of keys in ``_runs`` and ``_unsorted`` together. They are the first keys of ``changes``."""

    def install(self, changes: Mapping[bytes, Record | None]) -> None:
        """Add ``changes``, replacing any earlier records of the same keys."""
        held = self.changes
        if not held.keys().isdisjoint(changes):
            self.size_bytes -= _bytes_of({key: held[key] for key in changes if key in held})
        held.update(changes)
        self._has_deletes = self._has_deletes or None in changes.values()
        self.size_bytes += _bytes_of(changes)

    def put(self, keys: Sequence[bytes], values: Sequence[bytes], first_revision: Revision) -> None:
        """Add the puts of a batch, with consecutive revisions from ``first_revision``."""
        more_keys, more_bytes = put_records(self.changes, keys, values, first_revision)
        self.size_bytes += ENTRY_BYTES * more_keys + more_bytes

    def live_bytes(self) -> int:
        """Return the size of the keys and records, without the deleted keys."""
        size_bytes, changes = self.size_bytes - ENTRY_BYTES * len(self.changes), self.changes
        if self._has_deletes:
            size_bytes -= sum(map(len, compress(changes, map(not_, changes.values()))))
        return size_bytes

    def sort_keys(self, keys_max: int) -> int:
        """Sort about ``keys_max`` of the unsorted keys into runs. Returns the number of keys that remain unsorted."""
        fresh = len(self.changes) - self._seen_keys
        if fresh:
            # Keys are never removed, and a dict preserves insertion order, so the new keys are the last ones.
            self._unsorted += islice(reversed(self.changes), fresh)
            self._seen_keys += fresh
        unsorted = self._unsorted
        while unsorted and keys_max > 0:
            run = unsorted[-RUN_KEYS_MAX:]
            del unsorted[-RUN_KEYS_MAX:]
            keys_max -= len(run)
            self._add_run(run)
        return len(unsorted)

    def _add_run(self, run: list[bytes]) -> None:
        runs = self._runs
        while runs and len(runs[-1]) < _RUN_GROWTH * len(run) and len(runs[-1]) + len(run) <= RUN_KEYS_MAX:
            run += runs.pop()
        run.sort()
        runs.append(run)

    def scans(self, start: bytes, end: bytes, within: KeyRange | None = None) -> list[Scan]:
        """Return one scan for each run that has keys in [``start``, ``end``). Call ``sort_keys`` first, until it
        returns 0.
        """
        scans: list[Scan] = []
        for run in self._runs:
            low = bisect_left(run, start)
            high = bisect_left(run, end, low) if end else len(run)
            if low < high:
                seek = partial(self._read, run, high)
                scans.append(seek(start) if within is None else skip_scan(seek, start, within))
        return scans

    def _read(self, run: list[bytes], high: int, start: bytes) -> Scan:
        for index in range(bisect_left(run, start), high):
            key = run[index]
            yield key, self.changes[key]


class WriteBuffer:
    """A shard's unflushed writes: the active layer and, while a flush is in flight, the flushing layer."""

    __slots__ = ("_active", "_flushing")

    def __init__(self) -> None:
        self._active = Layer()
        self._flushing: Layer | None = None

    @property
    def size_bytes(self) -> int:
        """The estimated memory of both layers: keys, records and ``ENTRY_BYTES`` per key."""
        return self._active.size_bytes + (self._flushing.size_bytes if self._flushing else 0)

    @property
    def is_flushing(self) -> bool:
        return self._flushing is not None

    def find(self, key: bytes) -> Record | Missing | None:
        """Return the key's record, None if the key was deleted, or ``MISSING`` if the store must be read."""
        found = self._active.changes.get(key, MISSING)
        if found is MISSING and self._flushing is not None:
            return self._flushing.changes.get(key, MISSING)
        return found

    def install(self, changes: Mapping[bytes, Record | None]) -> None:
        """Make applied ``changes`` visible to reads."""
        self._active.install(changes)

    def put(self, keys: Sequence[bytes], values: Sequence[bytes], first_revision: Revision) -> None:
        """Make the puts of a batch visible to reads, with consecutive revisions. The last put of a key wins."""
        self._active.put(keys, values, first_revision)

    def layers(self) -> tuple[Layer, ...]:
        """Return the layers, oldest first."""
        return (self._active,) if self._flushing is None else (self._flushing, self._active)

    def begin_flush(self) -> Mapping[bytes, Record | None]:
        """Freeze the active layer for a flush, and return its changes. Later writes go to a new layer."""
        assert self._flushing is None, "only one flush at a time: a second would hide the first one's writes from reads"
        self._flushing = self._active
        self._active = Layer()
        return self._flushing.changes

    def end_flush(self) -> None:
        """Drop the flushing layer. Its changes must be readable from the store."""
        assert self._flushing is not None, "no flush is in flight"
        self._flushing = None


def _bytes_of(changes: Mapping[bytes, Record | None]) -> int:
    records = filter(None, changes.values())  # A record is never empty; None is a deletion.
    return ENTRY_BYTES * len(changes) + sum(map(len, changes)) + sum(map(len, records))
