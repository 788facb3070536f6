"""The write buffer above the store: what was applied and is not flushed yet.

It has two layers. Writes go to the *active* one; a flush moves that aside as a whole, and until it
is durable the *flushing* layer still answers reads between the active layer and the store.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from itertools import islice
from typing import Final

from shardraft.kv.records import Record
from shardraft.kv.scan import Scan, skip_scan
from shardraft.octets.functions import put_records
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision

ENTRY_BYTES: Final = 160
"""What an entry costs in memory besides its key and record, about: their headers and its table slot.

It is counted, because a buffer of tiny values would otherwise be many times its limit.
"""

RUN_KEYS_MAX: Final = 16_384
"""Keys in one ordered run: sorting so many takes some 5 ms, and a full buffer has a dozen runs."""
_RUN_GROWTH: Final = 4
"""A run is joined with the one before unless that is so many times as long: few runs, and each key is moved seldom."""


class Missing(Enum):
    """What ``WriteBuffer.find`` answers for a key that it knows nothing of, as None means deleted."""

    MISSING = 0


MISSING: Final = Missing.MISSING


class Layer:
    """The records of changed keys (None: deleted), their size, and on demand their order.

    Writers pay nothing for the order. Whoever scans has the new keys put in order first, in pieces, since a layer may
    have hundreds of thousands of them. They form runs, each in order, which are merged while they are read.
    """

    __slots__ = ("_noticed", "_runs", "_unordered", "changes", "size_bytes")

    def __init__(self) -> None:
        self.changes: dict[bytes, Record | None] = {}
        self.size_bytes = 0
        self._runs: list[list[bytes]] = []
        self._unordered: list[bytes] = []
        self._noticed = 0
        """How many keys are in either."""

    def install(self, changes: Mapping[bytes, Record | None]) -> None:
        """Take over ``changes``, the later records of their keys."""
        held = self.changes
        if not held.keys().isdisjoint(changes):
            self.size_bytes -= _bytes_of({key: held[key] for key in changes if key in held})
        held.update(changes)
        self.size_bytes += _bytes_of(changes)

    def put(self, keys: Sequence[bytes], values: Sequence[bytes], first_revision: Revision) -> None:
        """Take over the puts of a batch, which have consecutive revisions."""
        more_keys, more_bytes = put_records(self.changes, keys, values, first_revision)
        self.size_bytes += ENTRY_BYTES * more_keys + more_bytes

    def order(self, keys_max: int) -> int:
        """Put up to about ``keys_max`` new keys in order; how many are left."""
        fresh = len(self.changes) - self._noticed
        if fresh:
            # A layer never forgets a key and a dict keeps the order of insertion, so the new ones are its last.
            self._unordered += islice(reversed(self.changes), fresh)
            self._noticed += fresh
        unordered = self._unordered
        while unordered and keys_max > 0:
            run = unordered[-RUN_KEYS_MAX:]
            del unordered[-RUN_KEYS_MAX:]
            keys_max -= len(run)
            self._add_run(run)
        return len(unordered)

    def _add_run(self, run: list[bytes]) -> None:
        runs = self._runs
        while runs and len(runs[-1]) < _RUN_GROWTH * len(run) and len(runs[-1]) + len(run) <= RUN_KEYS_MAX:
            run += runs.pop()
        run.sort()
        runs.append(run)

    def scans(self, start: bytes, end: bytes, within: KeyRange | None = None) -> list[Scan]:
        """The ordered keys in [``start``, ``end``), each in one of several scans."""
        scans: list[Scan] = []
        for run in self._runs:
            low = bisect_left(run, start)
            high = bisect_left(run, end, low) if end else len(run)
            if low < high:
                seek = partial(self._read, run, high)
                scans.append(seek(start) if within is None else skip_scan(seek, start, within))
        return scans

    def _read(self, run: list[bytes], high: int, start: bytes) -> Scan:
        for place in range(bisect_left(run, start), high):
            key = run[place]
            yield key, self.changes[key]


class WriteBuffer:
    """The active layer and, while a flush is in flight, the one being flushed."""

    __slots__ = ("_active", "_flushing")

    def __init__(self) -> None:
        self._active = Layer()
        self._flushing: Layer | None = None

    @property
    def size_bytes(self) -> int:
        """Keys, records and ``ENTRY_BYTES`` for each key, of both layers."""
        return self._active.size_bytes + (self._flushing.size_bytes if self._flushing else 0)

    @property
    def is_flushing(self) -> bool:
        return self._flushing is not None

    def find(self, key: bytes) -> Record | Missing | None:
        """The key's record; None when it is deleted, ``MISSING`` when only the store can tell."""
        found = self._active.changes.get(key, MISSING)
        if found is MISSING and self._flushing is not None:
            return self._flushing.changes.get(key, MISSING)
        return found

    def install(self, changes: Mapping[bytes, Record | None]) -> None:
        """Make applied ``changes`` visible."""
        self._active.install(changes)

    def put(self, keys: Sequence[bytes], values: Sequence[bytes], first_revision: Revision) -> None:
        """The same for the puts of a batch, which have consecutive revisions and of one key the last one counts."""
        self._active.put(keys, values, first_revision)

    def layers(self) -> tuple[Layer, ...]:
        """The layers, the older one first."""
        return (self._active,) if self._flushing is None else (self._flushing, self._active)

    def begin_flush(self) -> Mapping[bytes, Record | None]:
        """Move the active layer aside and return its changes, which do not change any more."""
        assert self._flushing is None, "one flush at a time: a second would hide the first from reads"
        self._flushing = self._active
        self._active = Layer()
        return self._flushing.changes

    def end_flush(self) -> None:
        """What was moved aside is in the store."""
        assert self._flushing is not None, "no flush is in flight"
        self._flushing = None


def _bytes_of(changes: Mapping[bytes, Record | None]) -> int:
    records = filter(None, changes.values())  # A record is never empty; None is a deletion.
    return ENTRY_BYTES * len(changes) + sum(map(len, changes)) + sum(map(len, records))
