"""The oracle: a simple, independent implementation of a shard's state machine.

The oracle applies each committed entry of a shard once, in order, to plain dictionaries, and retains every version of
every key. It follows docs/protocol/writes.md, "Sessions" and "Revisions", and docs/protocol/expiry.md, "Expiry".
Replicas, acknowledgements and reads are compared with it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final, TypeAlias

import attrs

from shardraft.config import Limits
from shardraft.kv.commands import (
    ADD,
    ANY_REVISION,
    CHECK_RANGE,
    DELETE,
    KEEP,
    PUT,
    PUT_EXPIRING,
    Batch,
    BatchCodec,
    Expiry,
    is_ttl_check,
    ttl_in,
    with_ttl,
    written_value,
)
from shardraft.kv.counters import ADD_VALUE, parse_counter
from shardraft.kv.expiries import decode_key_expiry, decode_listed_rows
from shardraft.kv.ranges import RangeQuery, decode_query
from shardraft.kv.session_limits import decode_session_limits
from shardraft.kv.splits import CANCEL, DIVIDE, decode_split_step
from shardraft.kv.transactions.steps import TransactionId
from shardraft.kv.transactions.table import EXPIRY_DELAY_MS
from shardraft.raft.entry import Entry, EntryKind
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.splits import FIRST_EPOCH, Split
from shardraft.sim.checks.steps import StepOracle
from shardraft.types import Index, Revision, SessionId, ShardId

_ABSENT: Final[tuple[Revision, bytes | None]] = (0, None)

Origin: TypeAlias = tuple[str, ShardId, int]
"""Identifies the atomic batch or transaction that made a change, as (kind, shard, number). The changes of one
transaction have the same origin in all shards.
"""


@attrs.define(slots=True)
class _Session:
    used_us: int
    answered_below: int
    applied: dict[int, set[int]] = attrs.field(factory=dict)
    """For each batch of the session, by sequence number, the positions in the batch of the operations that have been
    applied.
    """
    misdirected: set[int] = attrs.field(factory=set)
    """The sequence numbers of the session's batches that had a key outside the shard's range. The client may retry such
    an atomic batch as a transaction.
    """
    is_inherited: bool = False

    def copy(self, is_inherited: bool) -> _Session:
        applied = {sequence: set(positions) for sequence, positions in self.applied.items()}
        return _Session(self.used_us, self.answered_below, applied, set(self.misdirected), is_inherited)


class ShardOracle:
    """One shard's committed history.

    A split passes the entire history of the child's keys to the child's oracle, so the oracle of a key's current shard
    knows the key's entire history. The parent's oracle retains only what ``at`` needs for indexes before the split.
    """

    def __init__(
        self, codec: BatchCodec, limits: Limits, shard: ShardId = 1, key_range: KeyRange | None = None
    ) -> None:
        self.key_range = key_range or KeyRange()
        self.epoch = FIRST_EPOCH
        self.first_index: Index = 1
        """For a child shard, the index of the split entry that created it."""
        self._former_ranges: list[tuple[Index, KeyRange]] = []
        """The range before each entry that split the shard."""
        self.transactions = StepOracle(shard, self)
        self._shard = shard
        self._origins: dict[Revision, Origin] = {}
        self.accesses: dict[Origin, list[tuple[Revision, bytes | RangeQuery]]] = {}
        """The revision and the key or range of each applied operation, also of one that changed nothing.

        A split leaves them in the parent.
        """
        self.applied_index: Index = 0
        self.revision: Revision = 0
        self.operations = 0
        self.duplicates = 0
        self.changes: list[tuple[bytes, Revision, bytes | None]] = []
        self.items: dict[bytes, tuple[Revision, bytes]] = {}
        """The state at ``applied_index``: the revision and value of each key."""
        self.expires_ms: dict[bytes, int] = {}
        """The expiry time of each key that has a TTL."""
        self.expired: set[bytes] = set()
        self._rows: set[Expiry] = set()
        self.time_us = 0
        self._codec = codec
        self.limits = limits
        """The world's limits, with the session limits of the last entry that has set them."""
        self._sessions: dict[SessionId, _Session] = {}
        self._marks_sessions = False
        """Whether the latest split entry marks the child's sessions as inherited."""
        self._versions: dict[bytes, tuple[list[Index], list[tuple[Revision, bytes | None]]]] = {}
        self._written: dict[tuple[bytes, Revision], bytes | None] = {}
        self._revisions: list[Revision] = [0]
        """The shard's revision after each entry, by index."""

    def apply(self, entry: Entry) -> Split | None:
        """Apply the next committed entry. If the entry splits the shard, returns the split, and the caller must
        ``fork``.
        """
        assert entry.index == self.applied_index + 1
        self.applied_index = entry.index
        self.time_us = entry.time_us
        if entry.kind == EntryKind.BATCH:
            self._apply_batch(self._codec.decode_batch(entry.payload), entry.time_us)
        elif entry.kind == EntryKind.EXPIRY:
            before_us = int.from_bytes(entry.payload, "little")
            idle = [name for name, session in self._sessions.items() if session.used_us < before_us]
            for name in idle:
                del self._sessions[name]
        elif entry.kind == EntryKind.KEY_EXPIRY:
            self._expire_keys(entry.payload)
        elif entry.kind == EntryKind.TRANSACTION:
            self.transactions.apply(entry)
        elif entry.kind == EntryKind.SESSION_LIMITS:
            self.limits = decode_session_limits(entry.payload).applied_to(self.limits)
        self._revisions.append(self.revision)
        return self._split_by(entry) if entry.kind == EntryKind.SPLIT else None

    def _split_by(self, entry: Entry) -> Split | None:
        step = decode_split_step(entry.payload)
        if step.action not in (DIVIDE, CANCEL) or step.split.epoch <= self.epoch:
            return None
        self.epoch, self._marks_sessions = step.split.epoch, step.marks_sessions
        return step.split if step.action == DIVIDE and self.transactions.is_idle else None

    def fork(self, split: Split) -> ShardOracle:
        """Move the child's keys to a new oracle, and return it. Call this right after applying the split entry."""
        given = KeyRange(split.boundary, self.key_range.end)
        self._former_ranges.append((self.applied_index, self.key_range))
        self.key_range = KeyRange(self.key_range.start, split.boundary)
        child = ShardOracle(self._codec, self.limits, split.child, given)
        child.applied_index, child.revision, child.time_us = self.applied_index, self.revision, self.time_us
        child.epoch, child._revisions, child._origins = self.epoch, list(self._revisions), dict(self._origins)
        child.first_index = self.applied_index
        child._sessions = {name: session.copy(self._marks_sessions) for name, session in self._sessions.items()}
        child.changes = [change for change in self.changes if given.holds(change[0])]
        self.changes[:] = [change for change in self.changes if not given.holds(change[0])]
        child._written = {at: self._written.pop(at) for at in list(self._written) if given.holds(at[0])}
        child.items = {key: self.items.pop(key) for key in list(self.items) if given.holds(key)}
        child.expires_ms = {key: self.expires_ms.pop(key) for key in list(self.expires_ms) if given.holds(key)}
        child._rows = {row for row in self._rows if given.holds(row[1])}
        child.expired = {key for key in self.expired if given.holds(key)}
        self._rows -= child._rows
        self.expired -= child.expired
        for key, (indexes, versions) in self._versions.items():
            if given.holds(key):
                child._versions[key] = list(indexes), list(versions)
                indexes.append(self.applied_index)
                versions.append(_ABSENT)
        return child

    def range_at(self, index: Index) -> KeyRange:
        """The shard's range after the entry at ``index``."""
        return next((before for split_index, before in self._former_ranges if index < split_index), self.key_range)

    def _expire_keys(self, budget: bytes) -> None:
        until_ms, rows_max, bytes_left = decode_key_expiry(budget, self.time_us)
        sizes = {key: len(value) for key, (_, value) in self.items.items()}
        listed = decode_listed_rows(budget, self.key_range)
        due = [row for row in sorted(self._rows) if row[0] <= until_ms]
        for number, (expires_ms, key) in enumerate([*listed, *due][:rows_max]):
            if bytes_left <= 0:
                return
            if number >= len(listed):
                self._rows.remove((expires_ms, key))
            bytes_left -= sizes.get(key, 0)
            if self.expires_ms.get(key) != expires_ms:
                continue
            if self.transactions.is_held(key, to_write=True):
                self._set_expiry(KEEP, key, with_ttl(EXPIRY_DELAY_MS))
            else:
                del self.items[key], self.expires_ms[key]
                self.revision += 1
                self.expired.add(key)
                self._remember(key, self.revision, None)

    def _apply_batch(self, batch: Batch, time_us: int) -> None:
        if not batch.kinds:
            self._sessions.pop(batch.session, None)
            return
        session = self._admit(batch, time_us)
        if session is None:
            return
        applied = session.applied.setdefault(batch.sequence, set())
        positions = list(batch.positions) or list(range(len(batch.keys)))
        fresh = [offset for offset, position in enumerate(positions) if position not in applied]
        if self.transactions.blocks(batch, fresh):
            return
        self.duplicates += len(positions) - len(fresh)
        start = 0
        for size in batch.groups or ([len(positions)] if batch.atomic else [1] * len(positions)):
            if applied.isdisjoint(positions[start : start + size]):
                applied.update(positions[start : start + size])
                self._apply_group(batch, list(range(start, start + size)), session)
            start += size

    def _apply_group(self, batch: Batch, offsets: list[int], session: _Session) -> None:
        first = self.revision + 1
        self.operations += len(offsets)
        self.revision += len(offsets)
        if not self.owns(batch, offsets):
            session.misdirected.add(batch.sequence)
        elif len(offsets) == 1 or self._all_hold(batch, offsets, first):
            for revision, offset in enumerate(offsets, first):
                self._origins[revision] = ("batch", self._shard, first)
                self._apply_operation(batch, offset, revision)

    def _admit(self, batch: Batch, time_us: int) -> _Session | None:
        session = self._sessions.get(batch.session)
        if session is None:
            if not batch.opens_session or not self._make_session_capacity(time_us):
                return None
            session = self._sessions[batch.session] = _Session(time_us, batch.answered_below)
        session.used_us = time_us
        if batch.answered_below > session.answered_below:
            session.answered_below = batch.answered_below
            for sequence in [each for each in session.applied if each < batch.answered_below]:
                del session.applied[sequence]
        window = range(session.answered_below, session.answered_below + self.limits.session_window_max)
        return session if batch.sequence in window else None

    def _make_session_capacity(self, time_us: int) -> bool:
        if sum(not session.is_inherited for session in self._sessions.values()) < self.limits.sessions_max:
            return True
        for used_us, oldest in sorted((session.used_us, name) for name, session in self._sessions.items()):
            if time_us - used_us <= 1000 * self.limits.session_idle_ms_min:
                return False
            if not self._sessions.pop(oldest).is_inherited:
                break
        return True

    def _apply_operation(self, batch: Batch, offset: int, revision: Revision) -> None:
        key, found = batch.keys[offset], self.items.get(batch.keys[offset])
        accessed = decode_query(key, batch.values[offset]) if batch.kinds[offset] == CHECK_RANGE else key
        self.accesses.setdefault(self._origins[revision], []).append((revision, accessed))
        if batch.kinds[offset] == CHECK_RANGE or not _holds(batch, offset, found[0] if found else 0):
            return
        kind, value = batch.kinds[offset], batch.values[offset]
        if is_ttl_check(kind, value) and key in self.expires_ms:
            return
        if kind == ADD:
            ttl_ms, amount = ADD_VALUE.unpack(value)
            count = parse_counter(found[1]) if found else 0
            if count is None or (count + amount).bit_length() > 63:
                return
            kind, value = PUT_EXPIRING, with_ttl(0 if found else ttl_ms, str(count + amount).encode())
        self._set_expiry(kind, key, value)
        if kind in (PUT, PUT_EXPIRING):
            self.items[key] = (revision, written_value(kind, value))
            self._remember(key, revision, written_value(kind, value))
        elif kind == DELETE and found is not None:
            del self.items[key]
            self._remember(key, revision, None)

    def _set_expiry(self, kind: int, key: bytes, value: bytes) -> None:
        if kind == PUT:
            self.expires_ms.pop(key, 0)
        elif kind == DELETE or ttl_in(value):
            self._rows.discard((self.expires_ms.pop(key, 0), key))
            if kind != DELETE:
                self.expires_ms[key] = -(-self.time_us // 1000) + ttl_in(value)
                self._rows.add((self.expires_ms[key], key))

    def _all_hold(self, batch: Batch, offsets: list[int], first: Revision) -> bool:
        """Returns whether all conditions of an atomic group hold, with each operation seeing the earlier ones."""
        revisions: dict[bytes, Revision] = {}
        for revision, offset in enumerate(offsets, first):
            key = batch.keys[offset]
            if batch.kinds[offset] == CHECK_RANGE:
                if batch.conditions and not self._range_holds(batch, offset):
                    return False
                continue
            if not _holds(batch, offset, revisions.get(key, self.items.get(key, _ABSENT)[0])):
                return False
            # No client sends a TTL check after another operation on the same key.
            if is_ttl_check(batch.kinds[offset], batch.values[offset]) and key in self.expires_ms:
                return False
            if batch.kinds[offset] != KEEP:
                revisions[key] = 0 if batch.kinds[offset] == DELETE else revision
        return True

    def _range_holds(self, batch: Batch, offset: int) -> bool:
        query = decode_query(batch.keys[offset], batch.values[offset])
        return query.is_inside(self.key_range) and sum(map(query.holds, self.items)) == batch.conditions[offset]

    def _remember(self, key: bytes, revision: Revision, value: bytes | None) -> None:
        indexes, versions = self._versions.setdefault(key, ([], []))
        indexes.append(self.applied_index)
        versions.append((revision, value) if value is not None else _ABSENT)
        self._written[key, revision] = value
        self.changes.append((key, revision, value))

    # The ``ShardData`` interface, through which ``StepOracle`` applies transaction entries.

    def is_new(self, batch: Batch) -> bool:
        """Returns whether the client's session admits the sequence number of ``batch``, and has no stored result for
        it.
        """
        session = self._admit(batch, self.time_us)
        return session is not None and (
            batch.sequence in session.misdirected or not session.applied.get(batch.sequence)
        )

    def store_result(self, batch: Batch) -> None:
        session = self._sessions.get(batch.session)
        if session is None:
            return
        self._admit(batch, self.time_us)
        if batch.sequence >= session.answered_below:
            session.applied[batch.sequence] = set(range(len(batch.keys)))
            session.misdirected.discard(batch.sequence)

    def owns(self, batch: Batch, positions: list[int]) -> bool:
        return all(self.key_range.holds(batch.keys[position]) for position in positions)

    def conditions_hold(self, batch: Batch, positions: list[int]) -> bool:
        return self._all_hold(batch, positions, self.revision + 1)

    def write_part(self, transaction: TransactionId, part: Batch) -> None:
        for position in range(len(part.keys)):
            self.operations += 1
            self.revision += 1
            self._origins[self.revision] = ("transaction", transaction[0], transaction[1])
            self._apply_operation(part, position, self.revision)

    # Queries for the checks.

    def origin_of(self, revision: Revision) -> Origin:
        return self._origins.get(revision, ("expiry", self._shard, revision))

    def at(self, key: bytes, index: Index) -> tuple[Revision, bytes | None]:
        """Revision and value of ``key`` after the entry at ``index``; (0, None) when it is absent."""
        if key not in self._versions:
            return _ABSENT
        indexes, versions = self._versions[key]
        offset = bisect_right(indexes, index)
        return versions[offset - 1] if offset else _ABSENT

    def revision_at(self, index: Index) -> Revision:
        """The shard's revision after the entry at ``index``."""
        return self._revisions[index]

    def keys_at(self, index: Index) -> set[bytes]:
        """The keys that are present after the entry at ``index``. The order of the set must not affect a simulation."""
        return {key for key in self._versions if self.at(key, index)[1] is not None}

    def wrote(self, key: bytes, revision: Revision, value: bytes | None) -> bool:
        """Returns whether the operation at ``revision`` set ``key`` to ``value``, or deleted it if ``value`` is
        None.
        """
        return (
            self._written.get((key, revision), b"") == value
            if value is None
            else (self._written.get((key, revision)) == value)
        )

    def puts_of(self, key: bytes) -> list[tuple[Revision, bytes]]:
        """Return every (revision, value) that was put to ``key``, in order."""
        versions = self._versions[key][1] if key in self._versions else []
        return [(revision, value) for revision, value in versions if value is not None]

    def session_ids(self) -> list[bytes]:
        """The ids of the open sessions."""
        return list(self._sessions)

    def values(self) -> Iterator[bytes]:
        """Every value that was ever written."""
        return (value for value in self._written.values() if value is not None)

    def ordered(self) -> Iterator[tuple[bytes, Revision, bytes]]:
        """All keys present after ``applied_index``, ascending."""
        for key in sorted(self.items):
            revision, value = self.items[key]
            yield key, revision, value


def _holds(batch: Batch, offset: int, found_revision: Revision) -> bool:
    condition = batch.conditions[offset] if batch.conditions else ANY_REVISION
    if batch.kinds[offset] == KEEP and batch.values[offset] and not found_revision:
        return False
    return condition in (ANY_REVISION, found_revision)
