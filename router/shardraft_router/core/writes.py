"""The writes of one shard: coalesced into batches, frozen, retried, settled."""

from __future__ import annotations

from typing import Final, TypeAlias

from shardraft.errors import (
    Conflict,
    ErrorCode,
    InvalidArgument,
    Overloaded,
    ProtocolError,
    SessionExpired,
    ShardraftError,
    WrongShard,
)
from shardraft.kv.commands import ANY_REVISION, GROUPS_LEVEL, KEEP, Batch, BatchResult, Outcome
from shardraft.kv.counters import decode_total
from shardraft.requests import ClientReply, ErrorReply, WriteReply, WriteRequest
from shardraft.requests.error_texts import LEVEL_NOT_IN_USE
from shardraft_router.core.batches import (
    AtomicMember,
    BatchCalls,
    FrozenBatch,
    Session,
    SessionSource,
    atomic_members,
    atomic_piece,
    freeze,
    halve,
    part_by_level,
    singles,
    take_atomic_calls,
)
from shardraft_router.core.calls import AtomicCall, PutsCall, Question, WriteCall
from shardraft_router.core.counters import SumWrite
from shardraft_router.core.exchange import (
    FINAL_ERRORS,
    Exchange,
    UnroutedCall,
    check_result,
    complete_all,
    expire_batch,
    expire_calls,
    may_concern_one,
    refusal,
)
from shardraft_router.core.pacing import Pace
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.route import LeaderTarget, ShardRoute
from shardraft_router.core.transactions.blocked_calls import PROBES_MAX, BlockedCalls, is_key_held

_LARGE_BYTES: Final = 64 << 10
"""A smaller batch is not what a slow link is busy with."""
_LOST_MAX: Final = 3

Writing: TypeAlias = WriteCall | PutsCall | AtomicCall
"""A call that waits to become part of a batch."""


class WriteLane:
    """Queue of unsent ``pending`` calls, batches ``waiting`` to be sent again, and the number of ``unsettled`` ones."""

    __slots__ = (
        "_blocked",
        "_exchange",
        "_in_flight_max",
        "_may_group",
        "_sessions",
        "_slot_bytes",
        "_target",
        "closed",
        "in_flight",
        "inherited",
        "pace",
        "pending",
        "queued",
        "route",
        "session",
        "unsettled",
        "urgent",
        "waiting",
    )  # fmt: skip

    def __init__(
        self, route: ShardRoute, sessions: SessionSource, exchange: Exchange, pace: Pace, slot_bytes: int
    ) -> None:
        self._slot_bytes = slot_bytes
        self.route = route
        self._target = LeaderTarget(route, exchange)
        self.pace = pace
        self._sessions = sessions
        self._may_group = False
        self._exchange = exchange
        self._in_flight_max = exchange.limits.batches_in_flight_max
        self._blocked = BlockedCalls(exchange)
        self.session: Session = sessions.fresh()
        self.inherited: dict[Session, int] = {}
        """Sessions of the shard's ancestors whose batches below this sequence may have been sent here."""
        self.pending: list[Writing] = []
        self.urgent: list[Writing] = []
        """Calls that go before all others, however many batches are under way."""
        self.waiting: list[FrozenBatch] = []
        self.unsettled: dict[int, FrozenBatch] = {}
        """Frozen batches by object id, in order of freezing; the waiting ones included."""
        self.in_flight = 0
        self.queued = False
        self.closed = False

    # --- sending

    def submit(self, call: Writing) -> None:
        """Take a routed call; it goes with the next flush that has room."""
        self.pending.append(call)
        if not self.queued:
            self.queued = True
            self._exchange.lanes_to_flush.append(self)

    def submit_urgent(self, call: WriteCall) -> None:
        """Take a routed call that goes with the next flush."""
        self.urgent.append(call)
        self._exchange.queue(self)

    def inherit_from(self, ancestor: WriteLane) -> None:
        """This lane's shard was split from that of ``ancestor``, whose unsettled batches may be regrouped to here."""
        self.route.follow_split(ancestor.route)
        self.inherited = dict(ancestor.inherited)
        if ancestor.session.outstanding:
            self.inherited[ancestor.session] = ancestor.session.next_sequence

    def inherit_batch(self, batch: FrozenBatch) -> None:
        """An ancestor's lane may number a batch even after the split, when it retries a call that was refused."""
        self.inherited[batch.session] = max(self.inherited.get(batch.session, 0), batch.sequence + 1)

    def submit_in(self, session: Session, call: WriteCall) -> None:
        """Send ``call`` in an inherited session, which tells the shard to refuse late copies of its settled batches."""
        batch = freeze(session, [call], self)
        batch.has_moved = True
        self.accept(batch)

    def close_session(self) -> Question | None:
        """The request that frees the session at the shard, if it may be freed; further writes open another."""
        session, shard, epoch = self.session, self.route.shard.shard, self.route.epoch
        if not session.may_close:
            return None
        self.session = self._sessions.fresh()
        last = Batch(session.session, session.next_sequence, session.next_sequence, False, False, epoch, b"", (), ())
        payload, timeout_ms = self._exchange.codec.encode_batch(last), self._exchange.limits.close_ms_max
        return lambda request_id: WriteRequest(request_id, shard, epoch, timeout_ms, payload)

    def accept(self, batch: FrozenBatch) -> None:
        """Take a piece of a regrouped batch of whatever session."""
        batch.lane = self
        batch.encode(self._exchange.codec, self.route.epoch)
        self.unsettled[id(batch)] = batch
        self.waiting.append(batch)
        self._exchange.queue(self)

    @property
    def has_unsent(self) -> bool:
        return bool(self.pending or self.waiting or self.urgent)

    def flush(self, now_us: int) -> None:
        if self._blocked.waiting:
            self._retry_blocked(now_us)
        if not self.has_unsent:
            return
        link = self._target.link(now_us)
        if link is None:
            return
        self._may_group = (link.feature_level or 0) >= GROUPS_LEVEL
        while self._may_send():
            batch = self._next_batch()
            if batch is None:
                return
            self._send(batch, link, now_us)

    def _retry_blocked(self, now_us: int) -> None:
        due = self._blocked.take_due(now_us)
        for item in due:
            if isinstance(item, FrozenBatch):
                self.waiting.append(item)
                continue
            assert isinstance(item, WriteCall | PutsCall | AtomicCall)
            if len(due) > PROBES_MAX or self._is_window_full():
                self.pending.append(item)
            elif (probe := self._freeze([item])) is not None:
                probe.cause = self._blocked.cause_of(item)
                self.waiting.append(probe)

    def _is_window_full(self) -> bool:
        return self.session.next_sequence - self.session.answered_below >= self._exchange.limits.session_window_max

    def _may_send(self) -> bool:
        # While the leader is being searched one batch is the probe, lest all of them travel from host to host.
        return not (self._target.searching and self.in_flight)

    def _next_batch(self) -> FrozenBatch | None:
        if self.urgent and (urgent := self._freeze(self.urgent)) is not None:
            return urgent
        while self.waiting:
            batch = self.waiting.pop(0)
            if batch.is_live:
                if isinstance(batch.cause, Overloaded):
                    # The session's window may be full: it moves on when the shard hears what was answered since.
                    batch.encode(self._exchange.codec, self.route.epoch)
                return batch
            self._settle(batch)
        in_flight = len(self.unsettled)
        if self._blocked.waiting:
            in_flight -= sum([batch in self._blocked.waiting for batch in self.unsettled.values()])
        if in_flight >= self._in_flight_max or self._is_window_full():
            return None
        return self._freeze(self.pending)

    def _freeze(self, queue: list[Writing]) -> FrozenBatch | None:
        calls = self._take_calls(queue)
        if not calls:
            return None
        batch = freeze(self.session, calls, self)
        batch.encode(self._exchange.codec, self.route.epoch)
        self.unsettled[id(batch)] = batch
        return batch

    def _take_calls(self, pending: list[Writing]) -> BatchCalls:
        """The calls of the next batch: as many as it may hold, either all atomic or none."""
        limits = self._exchange.limits
        calls: list[WriteCall | PutsCall] = []
        size = operations = place = 0
        for place, call in enumerate(pending):  # How far the loop came is used after it.
            if call.done:
                continue
            if isinstance(call, AtomicCall):
                if calls:
                    break
                if self._may_group and not call.cross_shard:
                    return take_atomic_calls(pending, limits)
                del pending[: place + 1]
                return (call,)
            if isinstance(call, WriteCall):
                size += len(call.key) + len(call.value)
                operations += 1
            else:
                size += call.size_bytes
                operations += len(call.keys)
            if calls and (size > limits.coalesced_bytes_max or operations > limits.batch_operations_max):
                break
            if isinstance(call, SumWrite) and not call.prepare():
                self._exchange.complete(call)
                continue
            calls.append(call)
        else:
            place += 1
        del pending[:place]
        return calls

    def _send(self, batch: FrozenBatch, link: Link, now_us: int) -> None:
        exchange = self._exchange
        self.in_flight += 1
        batch.in_flight = True
        self.pace.sent(batch.paced, now_us)
        if batch.cause is not None:
            exchange.writes_retried += batch.operations
        request = WriteRequest(
            exchange.take_request_id(),
            self.route.shard.shard,
            self.route.epoch,
            exchange.remaining_ms(batch.deadline_us(), now_us),
            batch.payload,
        )
        exchange.send(link, batch, request, now_us)
        if batch.lost_attempts and len(batch.payload) > _LARGE_BYTES:
            # What lies between may take in more than it can carry on, as a tunnel does: then a large batch is lost for
            # being slow. The host has just said hello, so it can be given more time.
            batch.left_us += min(batch.lost_attempts, _LOST_MAX) * exchange.limits.silence_ms_max * 1000

    # --- what became of it

    def batch_answered(self, batch: FrozenBatch, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, WriteReply):
            check_result(batch, reply.result)
            self._exchange.frontier.wrote(self.route.shard.shard, reply.index, now_us)
            self.pace.answered(now_us - batch.sent_us, now_us)
            self._attempt_ended(batch)
            self._target.reached(link)
            if batch.session is self.session:
                self.session.opened = True
            self._exchange.queue(self)
            self._take_result(batch, reply.result)
        elif isinstance(reply, ErrorReply):
            self._attempt_ended(batch)
            self._refused(batch, link, reply.error, now_us)
        else:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} cannot be the reply to a write")

    def batch_lost(self, batch: FrozenBatch, link: Link, now_us: int, reason: ShardraftError) -> None:
        self._attempt_ended(batch)
        batch.session.has_lost_attempt = True
        batch.lost_attempts += 1
        batch.maybe_applied = True
        batch.cause = reason
        self._target.refused(link, reason, now_us)
        self._again(batch)

    def _attempt_ended(self, batch: FrozenBatch) -> None:
        assert batch.in_flight, "an attempt ended twice"
        batch.in_flight = False
        self.in_flight -= 1
        self.pace.ended(batch.paced)

    def _refused(self, batch: FrozenBatch, link: Link, error: ShardraftError, now_us: int) -> None:
        batch.cause = error
        if isinstance(error, SessionExpired):
            self._session_expired(batch, error)
            return
        if error.applied == "unknown":
            batch.maybe_applied = True
        if isinstance(error, FINAL_ERRORS):
            if batch.paced > 1 and may_concern_one(error):
                self._divide(batch, halve(batch))  # Find out which operation it is about.
                return
            for call in batch.calls:
                self._exchange.fail(call, refusal(error, batch.maybe_applied))
            self._settle(batch)
        elif isinstance(error, WrongShard):
            self._leave(batch)
        elif self._is_blocked(error) and not self.closed:
            self._target.reached(link)
            self._set_aside(batch, error, now_us)
        else:
            waits_for_level = str(error) == LEVEL_NOT_IN_USE
            if waits_for_level:
                self._target.reached(link)  # Else it would stay the one probe for the leader, ahead of all others.
            self._target.refused(link, error, now_us)
            if waits_for_level and batch.paced > 1 and not isinstance(batch.calls[0], AtomicCall):
                self._divide(batch, part_by_level(batch))
            else:
                self._again(batch)

    def _is_blocked(self, error: ShardraftError) -> bool:
        return is_key_held(error)

    def _set_aside(self, batch: FrozenBatch, error: ShardraftError, now_us: int) -> None:
        """Find the calls that a transaction blocks, and let all others go on."""
        if batch.paced > 1 or not batch.is_live:
            self._divide(batch, halve(batch))
        elif batch.maybe_applied:
            self._blocked.add(batch, error, now_us)  # It must keep its sequence, or it could apply twice.
            self._exchange.queue(self)
        else:
            # Every attempt was refused, so it can give up its sequence, which would otherwise stall the window.
            self._settle(batch)
            batch.calls[0].sent = False
            self._blocked.add(batch.calls[0], error, now_us)

    def _divide(self, batch: FrozenBatch, pieces: list[FrozenBatch]) -> None:
        """Go on in ``pieces``: the refusal of some operations must not fail the others, or hold them up."""
        del self.unsettled[id(batch)]
        batch.session.divide(batch.sequence, len(pieces))
        for piece in pieces:
            if self.closed:
                self._exchange.strays.append(piece)
            else:
                self.accept(piece)
        self._exchange.queue(self)

    def _session_expired(self, batch: FrozenBatch, error: SessionExpired) -> None:
        """The shard knows nothing of the batch, and will never apply it under this session."""
        self._settle(batch)
        if batch.session is self.session:
            self.session = self._sessions.fresh()
        if batch.maybe_applied:
            for call in batch.calls:
                self._exchange.fail(call, refusal(error, maybe_applied=True))
            return
        # Every attempt was certainly not applied: the session only slept too long.
        unsent = [call for call in batch.calls if not call.done]
        for call in unsent:
            call.sent = False
        if self.closed:
            self._exchange.strays += unsent
        else:
            self.pending[:0] = unsent
        self._exchange.queue(self)

    def _again(self, batch: FrozenBatch) -> None:
        """Keep the batch for another attempt, unless nobody waits for it any more."""
        if not batch.is_live:
            self._settle(batch)
        elif self.closed:
            self._leave(batch)
        else:
            self.waiting.append(batch)
            self.waiting.sort(key=_sequence)
        self._exchange.queue(self)

    def _leave(self, batch: FrozenBatch) -> None:
        """The batch needs a newer map; it stays outstanding in its session."""
        del self.unsettled[id(batch)]
        self._exchange.strays.append(batch)

    def _settle(self, batch: FrozenBatch) -> None:
        """The batch will never be sent again."""
        del self.unsettled[id(batch)]
        batch.session.finish(batch.sequence)
        self._exchange.queue(self)

    # --- results

    def _take_result(self, batch: FrozenBatch, result: BatchResult) -> None:
        first = batch.calls[0]
        outcomes = result.outcomes
        if isinstance(first, AtomicCall):
            self._take_atomic_results(batch, result)
        elif outcomes.count(Outcome.WRITTEN) == len(outcomes) and not result.revisions:
            self._settle(batch)
            complete_all(batch.calls, result.first_revision, self._exchange)
        else:
            self._take_mixed_result(batch, result)

    def _take_mixed_result(self, batch: FrozenBatch, result: BatchResult) -> None:
        found = iter(result.found_revisions)
        moved: list[WriteCall] = []
        positions: list[int] = []
        batch.calls = calls = singles(batch.calls)
        for place, (call, outcome) in enumerate(zip(calls, result.outcomes, strict=True)):
            if outcome == Outcome.CONFLICT:
                self._exchange.fail(call, self._conflict(call.key, next(found)))
            elif outcome == Outcome.ADDED and isinstance(call, SumWrite):
                call.total = decode_total(next(found))
                self._exchange.complete(call)
            elif outcome == Outcome.NOT_ADDED:
                self._exchange.fail(call, InvalidArgument("the counter is not a 64-bit integer"))
            elif outcome == Outcome.WRONG_SHARD:
                moved.append(call)
                positions.append(batch.positions[place] if batch.positions else place)
            else:
                call.revision = 0 if outcome == Outcome.MISSING else result.revision_of(place)
                self._exchange.complete(call)
        if not moved:
            self._settle(batch)
            return
        # The session table said so: these were certainly not applied, whatever earlier attempts were.
        rest = FrozenBatch(batch.session, batch.sequence, moved, positions, self)
        rest.regrouped, rest.cause = True, WrongShard(shard=self.route.shard.shard)
        rest.has_moved = batch.has_moved
        del self.unsettled[id(batch)]
        self._exchange.strays.append(rest)

    def _take_atomic_results(self, batch: FrozenBatch, result: BatchResult) -> None:
        moved: list[AtomicMember] = []
        start = conflicts = 0
        for call, positions in atomic_members(batch):
            outcomes = result.outcomes[start : start + len(positions)]
            if Outcome.WRONG_SHARD in outcomes:
                moved.append((call, positions))
            elif Outcome.CONFLICT in outcomes:
                call.conflict_at = outcomes.index(Outcome.CONFLICT)
                self._exchange.fail(
                    call, self._conflict(call.keys[call.conflict_at], result.found_revisions[conflicts])
                )
            else:
                call.revisions = tuple([_revision_after(call, result, start, place) for place in range(len(outcomes))])
                self._exchange.complete(call)
            start += len(outcomes)
            conflicts += outcomes.count(Outcome.CONFLICT)
        if not moved:
            self._settle(batch)
            return
        batch.maybe_applied, batch.cause = False, WrongShard(shard=self.route.shard.shard)
        del self.unsettled[id(batch)]
        self._exchange.strays.append(atomic_piece(batch, moved))

    def _conflict(self, routing_key: bytes, found_revision: int) -> Conflict:
        key = routing_key[self._slot_bytes :]
        state = f"is at revision {found_revision}" if found_revision else "is absent"
        return Conflict(
            f"the condition does not hold: key {key!r} {state}",
            key=key,
            found_revision=found_revision,
            shard=self.route.shard.shard,
        )

    # --- deadlines and sweeping

    def expire(self, now_us: int, why: ShardraftError | None) -> int:
        """Fail every call whose deadline has passed; the earliest deadline that remains.

        ``why`` is what keeps anything from being sent, if something does.
        """
        shard = self.route.shard.shard
        earliest = expire_calls([*self.urgent, *self.pending], now_us, shard, why, self._exchange)
        earliest = min(earliest, self._blocked.expire(now_us, shard))
        for batch in list(self.unsettled.values()):
            batch.cause = why or batch.cause
            earliest = min(earliest, expire_batch(batch, now_us, shard, self._exchange))
        self.sweep()
        return earliest

    def sweep(self) -> None:
        """Forget what nobody waits for any more, and what is not under way."""
        self.pending = [call for call in self.pending if not call.done]
        self.urgent = [call for call in self.urgent if not call.done]
        self._blocked.sweep()
        dead = [batch for batch in self.waiting if not batch.is_live]
        for batch in dead:
            self.waiting.remove(batch)
            self._settle(batch)

    def drain(self) -> list[UnroutedCall]:
        """The map changed: everything that is not under way, to be routed anew."""
        left: list[UnroutedCall] = [*self.waiting, *self._blocked.take_all(), *self.urgent, *self.pending]
        for item in left:
            if isinstance(item, FrozenBatch):
                del self.unsettled[id(item)]
        self.waiting, self.urgent, self.pending = [], [], []
        return left


def _revision_after(call: AtomicCall, result: BatchResult, start: int, place: int) -> int:
    """A keep leaves its key at the revision that it names; 0 where it names none."""
    if call.kinds[place] != KEEP:
        return result.revision_of(start + place)
    return 0 if call.conditions[place] == ANY_REVISION else call.conditions[place]


def _sequence(batch: FrozenBatch) -> int:
    return batch.sequence
