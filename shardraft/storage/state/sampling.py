"""Maintains the sample of each shard's flushed keys (``kv.sample``).

Samples are not stored, so they cannot disagree with rows that another version has written. The check at startup reads
every leaf of the main tree anyway, and rows of the runs are then read at random positions.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice, takewhile
from random import Random
from typing import Final

from shardraft.kv.records import Record
from shardraft.kv.sample import EMPTY_SAMPLE, RESOLUTION_MAX, UNIT_BYTES_MAX, Grouping, Sample
from shardraft.kv.state_machine import MachineImage, MachineState
from shardraft.octets.functions import crc32
from shardraft.octets.plain import row_at_byte
from shardraft.storage.environment import META, Transaction
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.digests import read_rows
from shardraft.storage.state.namespaces import KeyNamespace
from shardraft.storage.state.pages import HEADER, ROW
from shardraft.storage.state.reading import KEYS, MACHINES, StateReader
from shardraft.storage.state.runs import RUNS_MAX, Row, rows_of_run
from shardraft.storage.state.seals import RunCursor, SealedRun
from shardraft.types import ShardId

HOST_RESOLUTION: Final = 16_384
RESOLUTION_MIN: Final = 64
"""The shards of a host share ``HOST_RESOLUTION``, which bounds the memory of their samples. Each gets at least this."""
RUN_UNIT_BYTES_MIN: Final = 256
"""A start reads all rows that a shard has in runs, if they take at most this much for each unit of its resolution."""
_ROW_OVERHEAD_BYTES: Final = ROW.size + SHARD_KEY.size


class TreeSample:
    """Samples the main tree from its leaf pages, which arrive in any order from the check of a file of this size."""

    def __init__(self, file_bytes: int) -> None:
        self._unit_bytes = min(UNIT_BYTES_MAX, file_bytes // (2 * HOST_RESOLUTION))
        self._page_bytes = 0
        self._weights: dict[bytes, int] = {}
        self._pages: dict[bytes, Grouping] = {}
        self._rows: dict[bytes, Grouping] = {}
        """By namespace prefix, the groupings of whole pages and of the rows of other pages."""

    def add_leaf(self, page: bytes, prefix: bytes | None) -> None:
        """See ``pages.OnLeaf``. An ordinary page counts as one item, because decoding every row would take too long."""
        _, _, lower, upper = HEADER.unpack_from(page)
        self._page_bytes = len(page)
        if prefix is not None:
            if prefix not in self._pages:
                self._pages[prefix] = Grouping(self._weights, self._unit_bytes, page, _random_key_in)
            self._pages[prefix].add(page, len(page) - upper - (lower - HEADER.size) // 2 * _ROW_OVERHEAD_BYTES)
            return
        for offset in array("H", page[HEADER.size : lower]):
            db_key, record_bytes = _row_at(page, offset)
            if (prefix := db_key[: SHARD_KEY.size]) not in self._rows:
                self._rows[prefix] = Grouping(self._weights, self._unit_bytes, page)
            self._rows[prefix].add(db_key, len(db_key) - SHARD_KEY.size + record_bytes)

    def divide(self, namespaces: Mapping[ShardId, KeyNamespace]) -> dict[ShardId, Sample]:
        """Return the sample of each shard. Call it after the last leaf."""
        for grouping in (*self._pages.values(), *self._rows.values()):
            grouping.end_group()
        db_keys = sorted(self._weights)
        samples: dict[ShardId, Sample] = {}
        for shard, namespace in namespaces.items():
            owned = db_keys[bisect_left(db_keys, namespace.start) : bisect_left(db_keys, namespace.end)]
            weights = {db_key[SHARD_KEY.size :]: self._weights[db_key] for db_key in owned}
            samples[shard] = Sample(weights, sum(weights.values()), max(self._unit_bytes, self._page_bytes))
        return samples


def _row_at(page: bytes, offset: int) -> tuple[bytes, int]:
    """Return the database key of a row of a leaf page, and the size of its record."""
    record_bytes, _, key_bytes = ROW.unpack_from(page, offset)
    return page[offset + ROW.size : offset + ROW.size + key_bytes], record_bytes


def _random_key_in(page: bytes) -> bytes:
    """Return the database key of the row that has a random byte of the rows of an ordinary page."""
    _, _, lower, upper = HEADER.unpack_from(page)
    offsets = sorted(array("H", page[HEADER.size : lower]))
    return _row_at(page, offsets[bisect_right(offsets, upper + crc32(page) % (len(page) - upper)) - 1])[0]


def _leaves_within(run: SealedRun, namespace: KeyNamespace) -> tuple[int, int]:
    """Return the range of the positions of the leaves whose last row is in ``namespace``."""
    return bisect_left(run.keys, namespace.start), bisect_left(run.keys, namespace.end)


def _sample_run(transaction: Transaction, run: SealedRun, namespace: KeyNamespace, unit_bytes: int) -> dict[bytes, int]:
    """Return weights by database key, from the row at a random byte of each unit of a run. It reads no other leaves."""
    first, end = _leaves_within(run, namespace)
    if end < len(run.keys) and end not in run.large:
        end += 1  # The next leaf may begin with rows of this namespace.
    cursor, random = RunCursor(run, transaction.cursor(run.database)), Random(run.digest[1] + first)
    weights: dict[bytes, int] = {}
    for start in range(run.offsets[first], run.offsets[end], unit_bytes):
        size_bytes = min(unit_bytes, run.offsets[end] - start)
        at = start + int(random.random() * size_bytes)
        position = bisect_right(run.offsets, at) - 1
        cursor.set_range(run.keys[position])
        db_key, record_bytes, row_bytes = row_at_byte(cursor.value(), at - run.offsets[position])
        if record_bytes and namespace.start <= db_key < namespace.end:
            share = (len(db_key) - SHARD_KEY.size + record_bytes) / row_bytes
            weights[db_key] = weights.get(db_key, 0) + max(1, round(share * size_bytes))
    return weights


class Samples:
    """The samples of all shards of a state. Any thread may call ``of``, and only the state thread the other methods."""

    def __init__(self, state: StateReader, tree: TreeSample) -> None:
        self._state = state
        with state.reading(MACHINES) as transaction:
            shards = [SHARD_KEY.unpack(key)[0] for key, _ in transaction.cursor()]
        self._namespaces = {shard: state.namespaces[shard] for shard in shards}
        """The database keys that each sample covers."""
        self._samples = tree.divide(self._namespaces)
        self._rebuilding: Iterator[bool] = iter(())
        for shard, namespace in self._namespaces.items():
            list(islice(self._rebuild(shard), 2))  # This completes a small shard. ``refine`` does the others.
            with state.reading(META) as transaction:
                self._samples[shard] = self._with_runs(transaction, self.of(shard), namespace)

    def _with_runs(self, transaction: Transaction, sample: Sample, namespace: KeyNamespace) -> Sample:
        """Add the runs to a shard's sample of the main tree. The work depends on the resolution, not on their rows."""
        newer, resolution, run_bytes = self._state.visible_runs, self._resolution(), 0
        for run in newer.runs:
            first, end = _leaves_within(run, namespace)
            run_bytes += run.offsets[end] - run.offsets[first]
        if run_bytes <= RUN_UNIT_BYTES_MIN * resolution:  # This keeps the sample of a small shard exact.
            for cursor in reversed(self._state.run_cursors(transaction, range(RUNS_MAX))):
                rows = takewhile(lambda row: row[0] < namespace.end, rows_of_run(cursor, namespace.start))
                sample = self.updated(sample, _changes_of(rows))
            return sample
        unit_bytes = min(UNIT_BYTES_MAX, (sample.size_bytes + run_bytes) // resolution)
        weights = {
            key: weight
            for key, weight in sample.weights.items()
            if newer.find(transaction, namespace.prefix + key) is None
        }
        for run in reversed(newer.runs):
            newer = newer.without(run.number)
            for db_key, weight in _sample_run(transaction, run, namespace, unit_bytes).items():
                if newer.find(transaction, db_key) is None:
                    weights[db_key[SHARD_KEY.size :]] = weight
        # ``updated`` regroups a sample that has too many keys.
        return self.updated(Sample(weights, sum(weights.values()), max(sample.unit_bytes, unit_bytes)), {})

    def of(self, shard: ShardId) -> Sample:
        """See ``host.ports.Store.sample``."""
        return self._samples.get(shard, EMPTY_SAMPLE)

    def updated(self, sample: Sample, changes: Mapping[bytes, Record | None]) -> Sample:
        """Return ``sample`` after ``changes``, with the resolution that this host can afford."""
        return sample.updated(changes if isinstance(changes, dict) else dict(changes), self._resolution())

    def _resolution(self) -> int:
        return min(RESOLUTION_MAX, max(RESOLUTION_MIN, HOST_RESOLUTION // max(1, len(self._state.namespaces))))

    def flushed(self, images: Iterable[MachineImage]) -> None:
        for image in images:
            sample = self.of(image.state.shard)
            self.assign(image.state, self.updated(sample, image.changes) if image.changes else sample)

    def assign(self, state: MachineState, sample: Sample) -> None:
        """Give a shard the part of ``sample`` that is in its range. Call this once ``state`` is stored."""
        namespace = self._state.namespaces[state.shard]
        if namespace != self._namespaces.get(state.shard):
            sample = sample.part(state.key_range)
        self._namespaces[state.shard], self._samples[state.shard] = namespace, sample

    def remove(self, shard: ShardId) -> None:
        self._samples.pop(shard, None)
        self._namespaces.pop(shard, None)

    def refine(self) -> bool:
        """Do one step of rebuilding a coarse sample from the rows, which have a few MiB at most. No run may be visible.

        Returns whether there was such a sample.
        """
        if next(self._rebuilding, False):
            return True
        shard = next((shard for shard, sample in self._samples.items() if sample.is_coarse), None)
        if shard is not None:
            self._rebuilding = self._rebuild(shard)
        return shard is not None

    def _rebuild(self, shard: ShardId) -> Iterator[bool]:
        """Replace a coarse sample with one of the main tree's rows, in steps. Gives up if the shard changes."""
        if not (coarse := self.of(shard)).is_coarse:
            return
        namespace, sample = self._namespaces[shard], EMPTY_SAMPLE
        start = namespace.start
        while self.of(shard) is coarse:
            with self._state.reading(KEYS) as transaction:
                rows = read_rows(transaction.cursor(), start, namespace.end)
            if not rows:
                self._samples[shard] = sample
                return
            sample, start = self.updated(sample, _changes_of(rows)), rows[-1][0] + b"\0"
            yield True


def _changes_of(rows: Iterable[Row]) -> dict[bytes, Record | None]:
    return {db_key[SHARD_KEY.size :]: record for db_key, record in rows}
