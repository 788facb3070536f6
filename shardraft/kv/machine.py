"""The state machine of one shard: applies committed batches, keeps the sessions, serves reads.

Applied state lives in a write buffer above the store and is flushed in whole images; a read looks
at the buffer, then at the image being flushed, then at the store (docs/protocol.md, "Applied state").
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Final, Protocol

import attrs

from shardraft.config import Limits
from shardraft.errors import Overloaded
from shardraft.kv.batches import all_written, only_puts, select
from shardraft.kv.buffer import MISSING, WriteBuffer
from shardraft.kv.commands import (
    KEEP,
    PUT,
    ApplyResult,
    Batch,
    BatchResult,
    Expiring,
    Expiry,
    Outcome,
    Refusal,
    Stored,
    check_batch,
    group_ranges,
)
from shardraft.kv.evaluation import Effects, Evaluation, evaluate
from shardraft.kv.expiries import EXPIRY_BUDGET, Ended, Expiries, ExpiryReader
from shardraft.kv.prefetch import PREFETCH_OPERATIONS_MIN, Prefetch
from shardraft.kv.records import Record, stored_in
from shardraft.kv.renewals import RENEWALS_LEVEL, REWRITTEN_VALUE_BYTES_MAX, Renewal, RenewalBuffer
from shardraft.kv.scan import Page, Scan, read_page
from shardraft.kv.sessions import OperationResult, Session, SessionRecord, SessionTable, join_results, split_result
from shardraft.kv.splits import DIVIDE, FLUSH, RECORD, SplitState, SplitStep, decode_split_state, encode_split_state
from shardraft.kv.transactions.table import EXPIRY_DELAY_MS, TransactionTable
from shardraft.octets.functions import crc32, is_all, mix
from shardraft.shards.keyspace import KeyRange
from shardraft.types import NO_REPLICA, Index, ReplicaId, Revision, ShardId, Term

__all__ = ["ShardStateMachine", "MachineImage", "MachineState", "SessionRecord", "StateReader"]

ORDER_BYTES: Final = 128
"""Putting a key of the buffer in order takes about as long as copying so many bytes."""
LOOKUP_BYTES: Final = 8192
"""Reading this many bytes of a value takes about as long as looking up a key."""
HASH_CHECKS_MAX: Final = 8
"""Of so many indexes a replica remembers its rolling hash; a comparison that comes later says nothing."""
_NOT_APPLIED: Final = OperationResult(Outcome.ABORTED, 0)


class StateReader(ExpiryReader, Protocol):
    """Where flushed state is read from. Synchronous."""

    @property
    def level(self) -> int: ...

    def get(self, shard: ShardId, key: bytes) -> Stored | None: ...

    def get_many(self, shard: ShardId, keys: Sequence[bytes], bytes_max: int) -> list[Stored | None]: ...

    def scan(self, shard: ShardId, start: bytes, end: bytes, within: KeyRange | None = None) -> Scan: ...


@attrs.frozen(slots=True)
class MachineState:
    """Everything of a shard's state but its keys, exactly as of ``last_applied``.

    ``applied_hash`` is the rolling hash of all applied entries (64 bits); replicas at equal
    ``last_applied`` must agree on it. ``time_us`` is the leader's time of the last applied entry.
    ``membership`` is the configuration in effect at ``last_applied`` in the encoding of ``raft.membership``;
    empty means that none was ever applied, so it is the one that the shard began with. ``last_replica`` is the
    highest replica number in any configuration that was applied: no new replica gets it again.

    ``lineage`` says of which life of the cluster the state is, and ``splits`` is an encoded ``SplitState``.
    Both are empty until something writes them.
    """

    shard: ShardId
    key_range: KeyRange
    epoch: int
    last_applied: Index = 0
    last_applied_term: Term = 0
    applied_hash: int = 0
    revision: Revision = 0
    time_us: int = 0
    sessions: tuple[SessionRecord, ...] = ()
    membership: bytes = b""
    last_replica: ReplicaId = NO_REPLICA
    lineage: bytes = b""
    splits: bytes = b""
    history: bytes = attrs.field(default=b"", eq=False, repr=False)
    """What this host knows for watchers of the last entries (``host.watches.history``); it differs between replicas."""
    founding_id: bytes = b""
    """Set only in the lowest shard of a cluster that got its founding id in an upgrade."""
    transactions: bytes = b""
    """The encoded ``TransactionTable``; empty if the shard has never taken part in a transaction across shards."""


@attrs.frozen(slots=True)
class MachineImage:
    """One shard's part of a flush: its state and the records of keys changed since the last one (None: deleted).

    ``expiries`` are the rows by which keys that expire are found: True for one that is new, False for one that is done.
    ``renewals`` apply on top of ``changes`` and of the records flushed earlier.
    """

    state: MachineState
    changes: Mapping[bytes, Record | None]
    expiries: Mapping[Expiry, bool] = attrs.field(factory=dict)
    renewals: Mapping[bytes, Renewal] = attrs.field(factory=dict)


class ShardStateMachine:
    """One shard's applied state. Its attributes are read by others and written here only.

    ``sessions_max``, ``session_idle_ms_min`` and ``session_window_max`` decide outcomes at apply and must be the
    same on all replicas of a cluster; every other limit is used at the door only, where a difference harms nobody.
    """

    def __init__(self, state: MachineState, reader: StateReader, limits: Limits) -> None:
        self._reader = reader
        self._limits = limits
        self._flushing_index: Index = 0
        self.lookups = 0
        """The cost of what operations had to read, in lookups of a small key in the store."""
        self._hash_check_entries = limits.hash_check_entries
        self.hash_checks: dict[Index, int] = {}
        """The rolling hash at the last few multiples of ``hash_check_entries``, ascending."""
        self.checked_index: Index = 0
        """The last of these."""
        self.restore(state)

    def restore(self, state: MachineState) -> None:
        """Go on from ``state``, which the store holds: at start, or after a copy was installed.

        What is in the buffer is dropped, a flush in flight is forgotten (``end_flush`` must not follow).
        """
        self.shard = state.shard
        self.key_range = state.key_range
        self.epoch = state.epoch
        self.last_applied = state.last_applied
        self.last_applied_term = state.last_applied_term
        self.applied_hash = state.applied_hash
        self.revision = state.revision
        self.time_us = state.time_us
        self.membership = state.membership
        self.last_replica = state.last_replica
        self.lineage = state.lineage
        self.splits = decode_split_state(state.splits)
        self.founding_id = state.founding_id
        self.transactions = TransactionTable(state.transactions)
        self.flushed_index = state.last_applied
        self.hash_checks.clear()
        self.checked_index = 0
        self._buffer = WriteBuffer()
        self._prefetch: Prefetch | None = None
        self._renewals = RenewalBuffer()
        self.expiries = Expiries(state.shard, self._reader)
        self._sessions = SessionTable(state.sessions, self._limits)

    @property
    def buffer_bytes(self) -> int:
        """Applied state not known to be in the store: what waits for a flush and what is being flushed."""
        return self._buffer.size_bytes + self.expiries.size_bytes + self._renewals.size_bytes

    @property
    def is_flushing(self) -> bool:
        return self._buffer.is_flushing

    @property
    def sessions(self) -> SessionTable:
        return self._sessions

    @property
    def session_count(self) -> int:
        return len(self._sessions)

    @property
    def results_bytes(self) -> int:
        """What the sessions and their remembered results take in the stored state, about."""
        return self._sessions.size_bytes

    def state(self) -> MachineState:
        """The state as of ``last_applied``; costs as much as there are sessions."""
        return MachineState(
            shard=self.shard,
            key_range=self.key_range,
            epoch=self.epoch,
            last_applied=self.last_applied,
            last_applied_term=self.last_applied_term,
            applied_hash=self.applied_hash,
            revision=self.revision,
            time_us=self.time_us,
            sessions=self._sessions.export(),
            membership=self.membership,
            last_replica=self.last_replica,
            lineage=self.lineage,
            splits=encode_split_state(self.splits),
            founding_id=self.founding_id,
            transactions=self.transactions.encode(),
        )

    # Before an entry is proposed.

    def check(self, batch: Batch, slot_bytes: int = 0) -> None:
        """Refuse a decoded batch that must not be appended; see ``kv.commands.check_batch``.

        Raises ``InvalidArgument``, ``TooLarge``, or ``WrongShard`` when every key is outside the range.
        The batch's own ``epoch`` decides nothing: a key that the range holds is this shard's by any map. Raises
        ``Overloaded`` for a new session where the shard remembers as much as it may: the leader alone looks after that.
        """
        sessions = self._sessions
        if (
            batch.opens_session
            and sessions.size_bytes >= self._limits.session_results_bytes_max
            and batch.session not in sessions
        ):
            raise Overloaded(
                "the shard has reached its limit for session results (session_results_bytes_max)", retry_after_ms=1000
            )
        check_batch(batch, self._limits, self.shard, self.key_range, self.epoch, slot_bytes)

    def renews_more_than(self, batch: Batch, bytes_max: int) -> bool:
        """Whether the large values that ``batch`` would renew exceed ``bytes_max``. Stops reading once they do."""
        for place, kind in enumerate(batch.kinds):
            found = self.get(batch.keys[place]) if kind == KEEP and batch.values[place] else None
            if found is not None and len(found.value) > REWRITTEN_VALUE_BYTES_MAX:
                bytes_max -= len(found.value)
                if bytes_max < 0:
                    return True
        return False

    def expirable_before(self, now_us: int) -> int | None:
        """The ``before_us`` of an expiry entry worth proposing at the leader's time ``now_us``, or None."""
        limits = self._limits
        is_full = self._sessions.size_bytes >= limits.session_results_bytes_max // 2
        before_us = now_us - (limits.session_idle_ms_min if is_full else limits.session_timeout_ms) * 1_000
        oldest_us = self._sessions.oldest_us()
        return before_us if oldest_us is not None and oldest_us < before_us else None

    # Applying, one call per entry of the log.

    def prefetch(self, batch: Batch) -> bool:
        """Read ahead for ``batch``, the next entry. False: call again in a later turn, before applying it."""
        if len(batch.kinds) < PREFETCH_OPERATIONS_MIN or (not batch.conditions and is_all(batch.kinds, PUT)):
            return True
        if self._prefetch is None:
            self._prefetch = Prefetch()
        return self._prefetch.advance(batch, self._buffer, self.get)

    def apply_batch(self, index: Index, term: Term, time_us: int, checksum: int, batch: Batch) -> ApplyResult:
        """Apply a committed batch, or answer it from the session table when its operations have been applied."""
        self._advance(index, term, time_us, checksum)
        result = self._apply_in_session(batch, time_us)
        self._prefetch = None
        return result

    def _apply_in_session(self, batch: Batch, time_us: int) -> ApplyResult:
        if not batch.kinds:
            self._sessions.close(batch.session)
            return BatchResult(self.revision + 1, b"")
        session = self._sessions.admit(batch, time_us)
        if isinstance(session, Refusal):
            return session
        if batch.sequence in session.results:
            return self._apply_again(session, batch)
        if self.transactions.holders and self.transactions.blocks(batch):
            return Refusal.KEY_HELD
        return self._apply_fresh(session, batch)

    def apply_founding(self, index: Index, term: Term, time_us: int, checksum: int, founding_id: bytes) -> None:
        """Store the cluster's founding id, unless an earlier entry has set one."""
        self.apply_noop(index, term, time_us, checksum)
        self.founding_id = self.founding_id or founding_id

    @property
    def is_in_transaction(self) -> bool:
        """Whether a transaction has keys or its record here. Receipts do not count: they name no key and no session."""
        return bool(self.transactions.holds) or bool(self.transactions.records)

    def will_divide(self, step: SplitStep) -> bool:
        """Whether ``step``, the next entry, splits this shard. It is then applied by ``divide``."""
        if step.action != DIVIDE:
            return False
        split = step.split
        is_inside = split.boundary > self.key_range.start and self.key_range.holds(split.boundary)
        return split.epoch > self.epoch and is_inside and not self.is_in_transaction

    def apply_split_step(self, index: Index, term: Term, time_us: int, checksum: int, step: SplitStep) -> None:
        """Apply a step that leaves the range as it is."""
        self._advance(index, term, time_us, checksum)
        if step.action == RECORD:
            if step.previous_epoch == self.splits.intent_epoch:
                self.splits = attrs.evolve(self.splits, intent_epoch=step.split.epoch, intent=step.intent)
        elif step.action != FLUSH:
            self.epoch = max(self.epoch, step.split.epoch)

    def divide(self, index: Index, term: Term, time_us: int, checksum: int, step: SplitStep) -> MachineState:
        """Give up the keys from the boundary on, which must all be flushed. Returns the first state of the child."""
        split, end = step.split, self.key_range.end
        # The hash tells this from a replica at which the same entry was cancelled.
        self._advance(index, term, time_us, checksum ^ split.child)
        self.epoch = split.epoch
        self.key_range = KeyRange(self.key_range.start, split.boundary)
        self.splits = attrs.evolve(self.splits, child=split.child, split_index=index)
        return attrs.evolve(
            self.state(),
            shard=split.child,
            key_range=KeyRange(split.boundary, end),
            membership=step.membership,
            last_replica=step.last_replica,
            splits=encode_split_state(SplitState(self.shard, self.revision)),
            founding_id=b"",
            transactions=b"",
        )

    def apply_noop(self, index: Index, term: Term, time_us: int, checksum: int) -> None:
        """Pass over a committed entry that changes nothing here."""
        self._advance(index, term, time_us, checksum)

    def apply_membership(
        self, index: Index, term: Term, time_us: int, checksum: int, membership: bytes, last_replica: ReplicaId
    ) -> None:
        """Keep a committed configuration, whose highest replica number is ``last_replica``.

        It took effect when it was appended; from here copies of the state hold it.
        """
        self._advance(index, term, time_us, checksum)
        self.membership = membership
        self.last_replica = max(self.last_replica, last_replica)

    def apply_expiry(self, index: Index, term: Term, time_us: int, checksum: int, before_us: int) -> int:
        """End the sessions last used before ``before_us``, leader's time; how many that were."""
        self._advance(index, term, time_us, checksum)
        return self._sessions.expire(before_us)

    def prefetch_expiries(self, time_us: int, budget: bytes) -> bool:
        """As ``prefetch``, for an entry that expires keys."""
        return self.expiries.prefetch(time_us // 1000, EXPIRY_BUDGET.unpack(budget)[0], self.key_range)

    def apply_key_expiry(self, index: Index, term: Term, time_us: int, checksum: int, budget: bytes) -> Ended:
        """Delete the keys that are due at the entry's time, the earliest first, as far as its ``budget`` goes."""
        self._advance(index, term, time_us, checksum)
        rows_left, bytes_left = EXPIRY_BUDGET.unpack(budget)
        deleted: dict[bytes, Record | None] = {}
        while rows_left > 0 and bytes_left > 0:
            row = self.expiries.take_due(time_us // 1000, self.key_range)
            if row is None:
                break
            self.lookups += 1
            expires_ms, key = row
            found = self.get(key)
            rows_left -= 1
            bytes_left -= 0 if found is None else len(found.value)
            if isinstance(found, Expiring) and found.expires_ms == expires_ms:
                if key in self.transactions.holders:
                    self._delay_expiry(key, found)
                else:
                    deleted[key] = None
        self._buffer.install(deleted)
        ended = Ended(self.revision + 1, tuple(deleted))
        self.revision += len(deleted)
        # The entry names no keys, so its checksum would not show that this replica lacks a row.
        self.applied_hash = mix(self.applied_hash, self.revision)
        if index == self.checked_index:
            self._note_hash(index)
        return ended

    def _delay_expiry(self, key: bytes, found: Stored) -> None:
        """The key's expiry row has been consumed, so without a new one it would never expire."""
        evaluation = Evaluation(self.get, self.time_us)
        evaluation.renew(key, found, EXPIRY_DELAY_MS)
        self._install(evaluation)
        self.transactions.note_overdue(key, self.time_us)

    def revision_of(self, key: bytes) -> Revision:
        """What a condition on ``key`` is compared with; 0 if it is absent."""
        found = self._get_for_write(key)
        return 0 if found is None else found.revision

    def write_part(self, part: Batch) -> BatchResult:
        """Write this shard's part of a committed transaction. Its conditions were checked when it was prepared."""
        result, effects = evaluate(part, self.revision + 1, self.key_range, self._get_for_write, self.time_us)
        self.revision += len(part.keys)
        self._install(effects)
        return result

    def finish_steps(self, statuses: bytes) -> None:
        """Complete a transaction entry. Its checksum would not show that this replica lacks a hold; its outcomes do."""
        self._prefetch = None
        self.applied_hash = mix(mix(self.applied_hash, crc32(statuses)), self.revision)
        if self.last_applied == self.checked_index:
            self._note_hash(self.last_applied)

    def _advance(self, index: Index, term: Term, time_us: int, checksum: int) -> None:
        assert index == self.last_applied + 1, f"entry {index} cannot follow {self.last_applied}"
        assert term >= self.last_applied_term, f"the term went back at entry {index}"
        assert time_us >= self.time_us, f"the leader's time went back at entry {index}"
        self.last_applied = index
        self.last_applied_term = term
        self.time_us = time_us
        self.applied_hash = mix(self.applied_hash, checksum)
        if not index % self._hash_check_entries:
            self._note_hash(index)

    def _note_hash(self, index: Index) -> None:
        checks = self.hash_checks
        checks[index] = self.applied_hash
        self.checked_index = index
        if len(checks) > HASH_CHECKS_MAX:
            del checks[next(iter(checks))]

    def _apply_fresh(self, session: Session, batch: Batch) -> BatchResult:
        first_revision = self.revision + 1
        self.revision += len(batch.keys)
        if only_puts(batch, self.key_range):
            self._buffer.put(batch.keys, batch.values, first_revision)
            result = BatchResult(first_revision, all_written(len(batch.keys)))
        elif batch.groups:
            result = self._apply_groups(batch, first_revision)
        else:
            result, effects = evaluate(batch, first_revision, self.key_range, self._get_for_write, self.time_us)
            self._install(effects)
        session.keep(batch.sequence, batch.positions, result)
        return result

    def _apply_groups(self, batch: Batch, first_revision: Revision) -> BatchResult:
        outcomes: list[bytes] = []
        found_revisions: list[Revision] = []
        for group in group_ranges(batch.groups):
            alone = select(batch, group, atomic=True)
            result, effects = evaluate(
                alone, first_revision + group.start, self.key_range, self._get_for_write, self.time_us
            )
            self._install(effects)
            outcomes.append(result.outcomes)
            found_revisions += result.found_revisions
        return BatchResult(first_revision, b"".join(outcomes), tuple(found_revisions))

    def _get_for_write(self, key: bytes) -> Stored | None:
        """As ``get``, using what was prefetched unless an earlier group of the batch has written the key."""
        if self._prefetch is None or key not in self._prefetch.found or self._buffer.find(key) is not MISSING:
            return self.get(key)
        stored = self._prefetch.found[key]
        return None if stored is None else self._renewals.apply_to(key, stored)

    def _install(self, effects: Effects) -> None:
        if effects.changes:
            self._buffer.install(effects.changes)
        self.expiries.change(effects.expiries)
        for key, (renewal, value_bytes) in effects.renewals.items():
            self._renewals.add(key, renewal, value_bytes if self._reader.level < RENEWALS_LEVEL else 0)

    def _apply_again(self, session: Session, batch: Batch) -> ApplyResult:
        """Answer operations already applied with their first result and apply only the others.

        Others there are when a batch was regrouped, or when this shard did not hold their keys at first
        (certainly not applied then) and does so by now. An atomic batch is never applied in part.
        """
        positions = batch.positions or range(len(batch.keys))
        known = session.first_results(batch.sequence)
        pending = [
            place
            for place, position in enumerate(positions)
            if (first := known.get(position)) is None
            or (not first.is_final and self.key_range.holds(batch.keys[place]))
        ]
        whole: list[range] = []
        if batch.atomic or batch.groups:
            unapplied = set(pending)
            whole = [group for group in group_ranges(batch.groups or [len(positions)]) if unapplied.issuperset(group)]
            pending = [place for group in whole for place in group]
        if pending:
            others = select(batch, pending, groups=[len(group) for group in whole])
            if self.transactions.blocks(others):
                return Refusal.KEY_HELD
            result = self._apply_fresh(session, others)
            known.update(zip(others.positions, split_result(result), strict=True))
        return join_results([known.get(position, _NOT_APPLIED) for position in positions])

    # Reading.

    def get(self, key: bytes) -> Stored | None:
        """The key as of ``last_applied``, or None when it is absent."""
        found = self._buffer.find(key)
        if found is MISSING:
            self.lookups += 1
            stored = self._reader.get(self.shard, key)
        else:
            stored = None if found is None else stored_in(found)
        if stored is None or len(stored.value) <= REWRITTEN_VALUE_BYTES_MAX:
            return stored
        self.lookups += len(stored.value) // LOOKUP_BYTES
        return self._renewals.apply_to(key, stored)

    def get_many(self, keys: Sequence[bytes], bytes_max: int) -> list[Stored | None]:
        """The first of ``keys`` as of ``last_applied``, up to the one whose value passes ``bytes_max`` in all."""
        records = [self._buffer.find(key) for key in keys]
        missing = [key for key, record in zip(keys, records, strict=True) if record is MISSING]
        flushed = iter(self._reader.get_many(self.shard, missing, bytes_max)) if missing else iter(())
        found: list[Stored | None] = []
        for record in records:
            stored = next(flushed) if record is MISSING else None if record is None else stored_in(record)
            found.append(stored)
            if stored is not None:
                bytes_max -= len(stored.value)
                if bytes_max < 0:
                    break  # At the latest where the store ended as well.
        if self._renewals.size_bytes:
            for place, stored in enumerate(found):
                if stored is not None:
                    found[place] = self._renewals.apply_to(keys[place], stored)
        return found

    def scan(self, start: bytes, end: bytes, entries_max: int, bytes_max: int, within: KeyRange | None = None) -> Page:
        """Keys in [``start``, ``end``) as of ``last_applied``, ascending. An empty ``end`` means no end.

        Keys and values are at most ``bytes_max`` bytes together, unless the first alone is larger, and what else the
        page costs is bounded by the same: so it may be short or empty although ``next_start`` says that there is more.
        With ``within``, only those user keys of each slot; that costs a seek in each slot that has keys.
        """
        layers = self._buffer.layers()
        unordered = [layer.order(1 + bytes_max // ORDER_BYTES) for layer in layers]
        if any(unordered):
            return Page([], start, bytes_max)
        buffered = [scan for layer in reversed(layers) for scan in layer.scans(start, end, within)]
        with closing(self._reader.scan(self.shard, start, end, within)) as stored:
            page = read_page(buffered, stored, entries_max, bytes_max)
        if not self._renewals.size_bytes:
            return page
        rows = [(key, self._renewals.apply_to(key, found)) for key, found in page.rows]
        return Page(rows, page.next_start, page.spent_bytes)

    # Flushing.

    def begin_flush(self) -> MachineImage:
        """Move the buffer aside and return it with the state of this very moment; one flush at a time."""
        image = MachineImage(self.state(), self._buffer.begin_flush(), self.expiries.begin_flush())
        self._flushing_index = self.last_applied
        return attrs.evolve(image, renewals=self._renewals.begin_flush(image.expiries))

    def end_flush(self) -> None:
        """The image that ``begin_flush`` gave is durable: reads of its keys go to the store from here on."""
        self._buffer.end_flush()
        self.expiries.end_flush()
        self._renewals.end_flush()
        self.flushed_index = self._flushing_index
