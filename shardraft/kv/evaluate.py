"""What the operations of a batch do to a state: outcomes and changed keys, with nothing changed yet.

Operations are taken in order and each sees the earlier ones. An unconditional put reads nothing, and a batch of nothing
else (``only_puts``) needs no evaluation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TypeAlias

import attrs

from shardraft.kv.commands import (
    ANY_REVISION,
    DELETE,
    KEEP,
    PUT,
    PUT_EXPIRING,
    Batch,
    BatchResult,
    Expiring,
    Expiry,
    Outcome,
    Stored,
    ttl_in,
    written_value,
)
from shardraft.kv.records import Record, encode_record, stored_in
from shardraft.octets.functions import is_all
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision

Read: TypeAlias = Callable[[bytes], Stored | None]
Changes: TypeAlias = Mapping[bytes, Record | None]


def evaluate(
    batch: Batch, first_revision: Revision, key_range: KeyRange, read: Read, time_us: int
) -> tuple[BatchResult, Changes, Mapping[Expiry, bool]]:
    """The result of ``batch`` at the log's time ``time_us``, the keys it changes (None: deleted), and their expiries.

    An operation whose key ``key_range`` does not hold is WRONG_SHARD (docs/protocol.md, "Keys and shards").
    In an atomic batch that comes first of all, so that it does not depend on values the shard holds.
    """
    keys = batch.keys
    is_inside = key_range.holds_all(keys)
    if batch.atomic and not is_inside:
        outcomes = bytes(Outcome.ABORTED if key_range.holds(key) else Outcome.WRONG_SHARD for key in keys)
        return BatchResult(first_revision, outcomes), {}, {}
    evaluation = _Evaluation(read, time_us)
    for place, key in enumerate(keys):
        if is_inside or key_range.holds(key):
            evaluation.take(batch, place, key, first_revision + place)
        else:
            evaluation.outcomes.append(Outcome.WRONG_SHARD)
        if batch.atomic and evaluation.found_revisions:
            return _aborted(len(keys), place, first_revision, evaluation), {}, {}
    result = BatchResult(first_revision, bytes(evaluation.outcomes), tuple(evaluation.found_revisions))
    return result, evaluation.changes, evaluation.expiries


def only_puts(batch: Batch, key_range: KeyRange) -> bool:
    """Whether all of ``batch`` is certain to be written, whatever the state is."""
    if batch.conditions or not is_all(batch.kinds, PUT):
        return False
    return key_range.holds_all(batch.keys)


@lru_cache(maxsize=256)
def all_written(count: int) -> bytes:
    """The outcomes of so many operations, if all were written."""
    # One object for all results of a size, because the session tables keep very many of them.
    return bytes([Outcome.WRITTEN]) * count


def select(batch: Batch, places: Sequence[int]) -> Batch:
    """The batch of only the operations at ``places``, each with the position it had when first sent."""
    return attrs.evolve(
        batch,
        kinds=bytes(batch.kinds[place] for place in places),
        keys=[batch.keys[place] for place in places],
        values=[batch.values[place] for place in places],
        conditions=[batch.conditions[place] for place in places] if batch.conditions else (),
        positions=[batch.positions[place] for place in places] if batch.positions else list(places),
    )


class _Evaluation:
    """The state as the next operation of one batch sees it, and what came of those before."""

    __slots__ = ("_read", "_time_ms", "changes", "expiries", "found_revisions", "outcomes")

    def __init__(self, read: Read, time_us: int) -> None:
        self._read = read
        self._time_ms = (time_us + 999) // 1000  # Rounded up, since no key may expire early.
        self.changes: dict[bytes, Record | None] = {}
        self.expiries: dict[Expiry, bool] = {}
        self.outcomes = bytearray()
        self.found_revisions: list[Revision] = []

    def take(self, batch: Batch, place: int, key: bytes, revision: Revision) -> None:
        kind, value = batch.kinds[place], batch.values[place]
        condition = batch.conditions[place] if batch.conditions else ANY_REVISION
        found = None if kind == PUT and condition == ANY_REVISION else self._find(key)
        found_revision = 0 if found is None else found.revision
        if condition not in (ANY_REVISION, found_revision) or (kind == KEEP and value and found is None):
            self.outcomes.append(Outcome.CONFLICT)
            self.found_revisions.append(found_revision)
        elif kind == PUT:
            self.changes[key] = encode_record(key, Stored(revision, value))
            self.outcomes.append(Outcome.WRITTEN)
        elif kind == PUT_EXPIRING:
            self._write(key, found, revision, written_value(kind, value), ttl_in(value))
            self.outcomes.append(Outcome.WRITTEN)
        elif kind == KEEP:
            if value and found is not None:
                self._write(key, found, found.revision, found.value, ttl_in(value))
            self.outcomes.append(Outcome.KEPT)
        else:
            assert kind == DELETE, f"an operation of unknown kind {kind} was appended"
            if found is not None:
                self.changes[key] = None
                self._drop_expiry(key, found)
            self.outcomes.append(Outcome.MISSING if found is None else Outcome.DELETED)

    def _write(self, key: bytes, found: Stored | None, revision: Revision, value: bytes, ttl_ms: int) -> None:
        """Write a key that expires in ``ttl_ms``, or with 0 when it would have."""
        expires_ms = found.expires_ms if isinstance(found, Expiring) else 0
        if ttl_ms:
            expires_ms = self._time_ms + ttl_ms
            self._drop_expiry(key, found)
            self.expiries[expires_ms, key] = True
        stored = Expiring(revision, value, expires_ms) if expires_ms else Stored(revision, value)
        self.changes[key] = encode_record(key, stored)

    def _drop_expiry(self, key: bytes, found: Stored | None) -> None:
        if isinstance(found, Expiring):
            self.expiries[found.expires_ms, key] = False

    def _find(self, key: bytes) -> Stored | None:
        """The key as it is by now."""
        if key in self.changes:
            record = self.changes[key]
            return None if record is None else stored_in(record)
        return self._read(key)


def _aborted(count: int, failed: int, first_revision: Revision, evaluation: _Evaluation) -> BatchResult:
    outcomes = bytearray([Outcome.ABORTED]) * count
    outcomes[failed] = Outcome.CONFLICT
    return BatchResult(first_revision, bytes(outcomes), tuple(evaluation.found_revisions))
