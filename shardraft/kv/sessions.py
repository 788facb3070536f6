"""Exactly-once sessions (thesis 6.3; docs/protocol/writes.md, "Sessions").

An operation is identified by (session, sequence number of the batch in which it was first sent, position in that
batch). The table stores the result of every operation whose sequence number is at least the session's
``answered_below``. So a retry gets the stored result and is not applied again, however the client has regrouped it.

The table is replicated state. It must depend only on committed entries, which also set its limits, and all its times
are the log's time.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final, TypeAlias

import attrs

from shardraft.config import Limits
from shardraft.kv.commands import OUTCOMES_WITH_NUMBER, Batch, BatchResult, Outcome, Refusal
from shardraft.kv.session_limits import SessionLimits, session_limits_of
from shardraft.types import Revision, SessionId


@attrs.frozen(slots=True)
class SessionRecord:
    """The stored form of one session, in flushes and snapshots. It has the results from ``answered_below`` up."""

    session: SessionId
    last_used_us: int
    answered_below: int
    results: tuple[tuple[int, tuple[int, ...], BatchResult], ...]
    """The stored results as (sequence number, positions of the operations, result), sorted by sequence number.

    Empty positions mean 0, 1, 2 and so on. A sequence number has several results if its operations were applied in
    several entries. Those results are in the order of the entries.
    """
    is_inherited: bool = False
    """Whether the session was opened in an ancestor of this shard, and so does not count towards its limits."""


@attrs.frozen(slots=True)
class OperationResult:
    """The result of a single operation of a batch."""

    outcome: int
    revision: Revision
    found_revision: Revision = 0
    """The operation's item of ``BatchResult.found_revisions``; 0 if it has none."""
    is_final: bool = True
    """False if the operation was not applied because its key, or another of its atomic batch, was out of range.

    A retry applies such an operation if the shard owns the keys by then.
    """


_RESULT_BYTES: Final = 24
"""The stored size of a result, excluding its columns."""
_SESSION_BYTES: Final = 36
"""The stored size of a session, excluding its results."""

Group: TypeAlias = tuple[tuple[int, ...], BatchResult]
"""The positions and the result of the operations of one batch that were applied together. () means 0, 1, 2 and
so on.
"""


@attrs.define(slots=True, eq=False)
class Session:
    """The in-memory state of one client session."""

    session: SessionId
    last_used_us: int
    answered_below: int
    """Batches with a lower sequence number are rejected, and their results are dropped. It never decreases."""
    results: dict[int, tuple[Group, ...]] = attrs.field(factory=dict)
    """The results by sequence number, in the order in which they were applied."""
    record: SessionRecord | None = None
    """The cached result of ``export``. Every change to the session must reset it to None."""
    size_bytes: int = _SESSION_BYTES
    """The session's stored size, including its results."""
    inherited_bytes: int = 0
    """The size that an inherited session had when the table was loaded; 0 for a session that this shard opened."""

    def use(self, time_us: int, answered_below: int) -> None:
        """Record that the session was used at ``time_us``, and drop the results below ``answered_below``."""
        self.last_used_us = time_us
        self.record = None
        if answered_below > self.answered_below:
            self._forget(answered_below)
            self.answered_below = answered_below

    def _forget(self, answered_below: int) -> None:
        results = self.results
        if answered_below == self.answered_below + 1:
            self.size_bytes -= _bytes_of(results.pop(self.answered_below, ()))
        elif answered_below - self.answered_below <= len(results):
            for sequence in range(self.answered_below, answered_below):
                self.size_bytes -= _bytes_of(results.pop(sequence, ()))
        else:
            # A client can raise ``answered_below`` by any amount, so iterate over the stored results and not over the
            # skipped sequence numbers.
            self.results = {sequence: results[sequence] for sequence in results if sequence >= answered_below}
            self.size_bytes = _SESSION_BYTES + sum(map(_bytes_of, self.results.values()))

    def add_result(self, sequence: int, positions: Sequence[int], result: BatchResult) -> None:
        """Store the result of the operations at ``positions``. None of them may have a final result already."""
        self.record = None
        known = self.results.get(sequence)
        group: Group = (tuple(positions) if positions else (), result)
        self.size_bytes += _bytes_of((group,))
        self.results[sequence] = (group,) if known is None else (*known, group)

    def first_results(self, sequence: int) -> dict[int, OperationResult]:
        """Return the known result of each operation of batch ``sequence``, by position.

        A position has a second result only if its first was not final, and then the second is returned. It never has a
        third, because an operation is applied again only if the shard owns its key.
        """
        known: dict[int, OperationResult] = {}
        for positions, result in self.results.get(sequence, ()):
            known.update(zip(positions or range(len(result.outcomes)), split_result(result), strict=True))
        return known

    def export(self) -> SessionRecord:
        if self.record is None:
            self.record = SessionRecord(
                self.session,
                self.last_used_us,
                self.answered_below,
                tuple((number, *group) for number in sorted(self.results) for group in self.results[number]),
                self.inherited_bytes > 0,
            )
        return self.record

    @classmethod
    def of(cls, record: SessionRecord) -> Session:
        session = cls(record.session, record.last_used_us, record.answered_below)
        for sequence, positions, result in record.results:
            session.add_result(sequence, positions, result)
        session.record = record
        session.inherited_bytes = session.size_bytes if record.is_inherited else 0
        return session


class SessionTable:
    """All sessions of one shard, ordered from least to most recently used.

    A router opens a session in each shard, but needs the session that a child inherits for the writes that it had sent
    to the parent. If both counted towards the limits, each split would leave room for fewer routers.
    """

    def __init__(
        self, records: Iterable[SessionRecord], settings: Limits, replicated_limits: SessionLimits | None = None
    ) -> None:
        self.replicated_limits = replicated_limits
        """The limits that an entry has set. Before the first such entry, the host's own ``settings`` apply."""
        self._limits = replicated_limits or session_limits_of(settings)
        self._bytes_max = settings.session_results_bytes_max
        ordered = sorted(records, key=lambda record: (record.last_used_us, record.session))
        self._sessions = OrderedDict((record.session, Session.of(record)) for record in ordered)
        self._newest: Session | None = None
        """The most recently used session, which is the last in ``_sessions``.

        None after loading, or if it has ended.
        """
        self._others_bytes = sum(session.size_bytes for session in self._sessions.values())
        """The stored size of all sessions except ``_newest``, the only session whose size can change."""
        inherited = [session.inherited_bytes for session in self._sessions.values() if session.inherited_bytes]
        self._inherited_count = len(inherited)
        self._inherited_bytes = sum(inherited)

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, session: SessionId) -> bool:
        return session in self._sessions

    def set_limits(self, limits: SessionLimits) -> None:
        """Use ``limits`` for later batches. Lower limits drop no session and no result."""
        self._limits = self.replicated_limits = limits

    @property
    def _idle_us_min(self) -> int:
        return 1000 * self._limits.session_idle_ms_min

    @property
    def size_bytes(self) -> int:
        """The approximate stored size of all sessions."""
        return self._others_bytes + (self._newest.size_bytes if self._newest is not None else 0)

    @property
    def own_bytes(self) -> int:
        """The approximate stored size of the sessions that this shard has opened. It may differ between replicas."""
        return max(0, self.size_bytes - self._inherited_bytes)

    def used_percent(self, time_us: int) -> int:
        """Return how close the shard is to refusing new sessions, which it does at 100.

        Sessions that a new session could evict at ``time_us``, in the log's time, do not count.
        """
        count, before_us = len(self._sessions) - self._inherited_count, time_us - self._idle_us_min
        for session in self._sessions.values():
            if session.last_used_us >= before_us:
                break
            if not session.inherited_bytes:
                count -= 1
        return min(100, max(100 * count // self._limits.sessions_max, 100 * self.own_bytes // self._bytes_max))

    def admit(self, batch: Batch, time_us: int) -> Session | Refusal:
        """Return the session of ``batch``, opening it if necessary, or the reason why the batch must not be applied.

        A batch that is outside of the window still updates its session's last use and ``answered_below``. The log's
        time never decreases, so the table stays sorted by last use.
        """
        session = self._sessions.get(batch.session)
        if session is None:
            if not batch.opens_session:
                return Refusal.SESSION_EXPIRED
            if not self._make_capacity(time_us - self._idle_us_min):
                return Refusal.SESSIONS_FULL
            self._others_bytes = self.size_bytes
            session = self._sessions[batch.session] = Session(batch.session, time_us, batch.answered_below)
        else:
            if session is not self._newest:
                self._sessions.move_to_end(batch.session)
                self._others_bytes = self.size_bytes - session.size_bytes
            session.use(time_us, batch.answered_below)
        self._newest = session
        if batch.sequence < session.answered_below:
            return Refusal.SESSION_EXPIRED
        if batch.sequence >= session.answered_below + self._limits.session_window_max:
            return Refusal.WINDOW_FULL
        return session

    def result_of(self, batch: Batch) -> BatchResult | None:
        """Return the stored final result of an atomic batch, or None if there is none."""
        session = self._sessions.get(batch.session)
        groups = None if session is None else session.results.get(batch.sequence)
        if not groups or Outcome.WRONG_SHARD in groups[-1][1].outcomes:
            return None
        return groups[-1][1]

    def repeated_result(self, batch: Batch) -> BatchResult | None:
        """Return the result of a batch within one shard that was applied as a whole, or None for any other batch."""
        session = self._sessions.get(batch.session)
        groups = None if session is None else session.results.get(batch.sequence)
        if groups is None or len(groups) != 1 or batch.positions or batch.cross_shard:
            return None
        positions, result = groups[0]
        is_whole = not positions and len(result.outcomes) == len(batch.kinds)
        return result if is_whole and Outcome.WRONG_SHARD not in result.outcomes else None

    def store_result(self, batch: Batch, result: BatchResult, time_us: int) -> None:
        """Store a transaction's result, unless its session has ended or ``answered_below`` has passed the batch."""
        if batch.session in self._sessions:
            admitted = self.admit(batch, time_us)
            # An entry may have narrowed the window since the transaction began. Without a result, a retry would
            # apply the transaction again.
            is_narrowed = admitted is Refusal.WINDOW_FULL and self.replicated_limits is not None
            if isinstance(admitted, Session) or is_narrowed:
                self._sessions[batch.session].add_result(batch.sequence, (), result)

    def oldest_us(self) -> int | None:
        """Return the last use of the least recently used session, in the log's time, or None without sessions."""
        oldest = next(iter(self._sessions.values()), None)
        return None if oldest is None else oldest.last_used_us

    def _make_capacity(self, before_us: int) -> bool:
        """Returns whether a session can be opened, after evicting one last used before ``before_us`` if necessary.

        The inherited sessions that are older than the evicted session are evicted too.
        """
        own_count = len(self._sessions) - self._inherited_count
        while self._limits.sessions_max <= own_count == len(self._sessions) - self._inherited_count:
            if not self._evict_oldest(before_us):
                return False
        return True

    def _evict_oldest(self, before_us: int) -> bool:
        """Evict the least recently used session if its last use was before ``before_us``. Returns whether it did.

        Ties are broken by the lowest session id, so that all replicas evict the same session. The table's own order
        among ties differs on a replica that started from a snapshot.
        """
        oldest_us = self.oldest_us()
        if oldest_us is None or oldest_us >= before_us:
            return False
        oldest = takewhile(lambda session: session.last_used_us == oldest_us, self._sessions.values())
        self._end(min(session.session for session in oldest))
        return True

    def _end(self, session_id: SessionId) -> None:
        session = self._sessions.pop(session_id)
        if session.inherited_bytes:
            self._inherited_count -= 1
            self._inherited_bytes -= session.inherited_bytes
        if session is self._newest:
            self._newest = None
        else:
            self._others_bytes -= session.size_bytes

    def close(self, session_id: SessionId) -> None:
        """Delete a session at its client's request. The client guarantees that no batch can then be applied twice."""
        if session_id in self._sessions:
            self._end(session_id)

    def expire(self, before_us: int) -> int:
        """Delete the sessions that were last used before ``before_us``, and return their number."""
        idle = [
            session.session
            for session in takewhile(lambda session: session.last_used_us < before_us, self._sessions.values())
        ]
        for session_id in idle:
            self._end(session_id)
        return len(idle)

    def export(self) -> tuple[SessionRecord, ...]:
        """Return all sessions sorted by id, so that the export is identical on all replicas."""
        return tuple(self._sessions[session_id].export() for session_id in sorted(self._sessions))


def _bytes_of(groups: tuple[Group, ...]) -> int:
    """Return the stored size of the results of one sequence number."""
    size = 0
    for positions, result in groups:
        numbers = len(result.found_revisions) + len(result.revisions) + len(result.part_indexes)
        size += _RESULT_BYTES + len(result.outcomes) + 2 * len(positions) + 8 * numbers
    return size


def split_result(result: BatchResult) -> list[OperationResult]:
    """Split the result of a batch into one result per operation."""
    found = iter(result.found_revisions)
    # In a result with WRONG_SHARD, ABORTED means that the atomic batch was rejected because a key was outside of the
    # shard's range. A retry may then apply the operations with either outcome.
    retryable = (Outcome.WRONG_SHARD, Outcome.ABORTED) if Outcome.WRONG_SHARD in result.outcomes else ()
    return [
        OperationResult(
            outcome,
            result.revision_of(index),
            next(found) if outcome in OUTCOMES_WITH_NUMBER else 0,
            outcome not in retryable,
        )
        for index, outcome in enumerate(result.outcomes)
    ]


def join_results(operations: Sequence[OperationResult]) -> BatchResult:
    """Combine the results of operations, which may have been applied at different times, into one ``BatchResult``."""
    first = operations[0].revision
    revisions = tuple(operation.revision for operation in operations)
    return BatchResult(
        first,
        bytes(operation.outcome for operation in operations),
        tuple(operation.found_revision for operation in operations if operation.outcome in OUTCOMES_WITH_NUMBER),
        () if revisions == tuple(range(first, first + len(revisions))) else revisions,
    )
