"""What all parts of the core share: where requests go, how calls end, and when to look again."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from random import Random
from typing import Final, Protocol, TypeAlias

import attrs

from shardraft.errors import (
    DeadlineExceeded,
    ErrorCode,
    InvalidArgument,
    NotLeader,
    PermissionDenied,
    ProtocolError,
    ShardraftError,
    TooLarge,
    Unavailable,
    Unimplemented,
    Unreachable,
)
from shardraft.kv.commands import ADD, BatchCodec, BatchResult, Outcome
from shardraft.octets.functions import is_all
from shardraft.requests import ClientRequest
from shardraft.types import NEVER_US
from shardraft_router.core.batches import BatchCalls, FrozenBatch
from shardraft_router.core.calls import AtomicCall, Call, Certainty, PutsCall, WriteCall
from shardraft_router.core.freshness import Frontier
from shardraft_router.core.limits import RouterLimits
from shardraft_router.core.pacing import Pace, Pacing
from shardraft_router.core.routing.links import Attempt, Link

UnroutedCall: TypeAlias = Call | FrozenBatch
"""What belongs to no shard until the shard map is known (again)."""
FINAL_ERRORS: Final = (InvalidArgument, TooLarge, PermissionDenied, Unimplemented)
"""Refusals that another attempt, or another host, would only repeat."""


class Lane(Protocol):
    """A queue of calls to one shard."""

    queued: bool
    pace: Pace

    @property
    def pending(self) -> Sequence[Call]:
        """Calls that were not sent yet."""
        ...

    @property
    def has_unsent(self) -> bool:
        """Whether something waits to be sent, for the first time or again."""
        ...

    def flush(self, now_us: int) -> None:
        """Send what may be sent."""
        ...


@attrs.frozen(slots=True)
class Output:
    """What the driver must carry out. ``wanted`` is None when it has not changed since the last time.

    ``requests``: (endpoint, request), in order. ``completed``: the calls that are done. ``drops``: endpoints whose
    connection must be closed, because the host is silent or not of this cluster; the core already counts
    them as disconnected. ``wanted``: all the endpoints to be connected to; connections to others may be closed.
    ``reads_in_flight``: how many were sent and are not answered, ``stale_reads_in_flight`` of them stale.
    """

    requests: list[tuple[str, ClientRequest]]
    completed: list[Call]
    drops: list[str]
    wanted: tuple[str, ...] | None
    stale_reads_in_flight: int
    reads_in_flight: int


class Exchange:
    """Collects the output, hands out request ids, and keeps the two times at which to look again.

    ``expiry_us``: no call's deadline is earlier. ``wake_us``: something waits for that time to pass.
    ``map_is_old``: a host was named that the map does not have.
    """

    __slots__ = (
        "_next_request_id",
        "cancelled",
        "codec",
        "completed",
        "drops",
        "expiry_us",
        "frontier",
        "lanes_to_flush",
        "limits",
        "map_is_old",
        "paces",
        "random",
        "requests",
        "strays",
        "subscriptions",
        "wake_us",
        "writes_retried",
    )  # fmt: skip

    def __init__(self, limits: RouterLimits, random: Random, codec: BatchCodec) -> None:
        self.limits = limits
        self.random = random
        self.codec = codec
        self.requests: list[tuple[str, ClientRequest]] = []
        self.completed: list[Call] = []
        self.drops: list[str] = []
        self.lanes_to_flush: list[Lane] = []
        self.paces = {pacing: Pace(pacing, limits) for pacing in Pacing}
        self.strays: list[UnroutedCall] = []
        self.frontier = Frontier()
        self.subscriptions = 0
        """The last subscription number used. All pollers share the connections, and so the numbers."""
        self.cancelled = 0
        self.writes_retried = 0
        self.expiry_us = NEVER_US
        self.wake_us = NEVER_US
        self.map_is_old = False
        self._next_request_id = 1

    def take_request_id(self) -> int:
        request_id = self._next_request_id
        self._next_request_id = request_id + 1
        return request_id

    def send(self, link: Link, attempt: Attempt, request: ClientRequest, now_us: int) -> None:
        """Hand ``request`` to the driver, and its reply, or its loss, to ``attempt``."""
        assert link.up, f"nothing can be sent to {link.endpoint}"
        attempt.sent_us = attempt.left_us = now_us
        if not link.pending:
            self.wake_at(now_us + self.limits.silence_ms_max * 1000)
        link.pending[request.request_id] = attempt
        self.requests.append((link.endpoint, request))

    def unsend(self, endpoint: str) -> None:
        """Take back what the driver has not taken yet of the requests to an endpoint that is gone."""
        if self.requests:
            self.requests = [request for request in self.requests if request[0] != endpoint]

    def complete(self, call: Call) -> None:
        """``call`` has its result or error."""
        if call.done:
            return
        call.done = True
        group = call.group
        if group is None:
            self.completed.append(call)
        elif not group.done and group.part_done(call):
            self.complete(group)

    def fail(self, call: Call, error: ShardraftError) -> None:
        if not call.done:
            call.error = error
            self.complete(call)

    def queue(self, lane: Lane) -> None:
        """Look at ``lane`` in the next flush."""
        if not lane.queued:
            lane.queued = True
            self.lanes_to_flush.append(lane)

    @property
    def has_unsent(self) -> bool:
        return bool(self.strays) or any(lane.has_unsent for lane in self.lanes_to_flush)

    def flush_lanes(self, now_us: int) -> None:
        """Send what the queued lanes may send; those whose pace is not open stay queued."""
        if not self.lanes_to_flush:
            return
        lanes, self.lanes_to_flush = self.lanes_to_flush, []
        for pace in self.paces.values():
            # How much waits matters only while something is under way.
            waiting = sum([len(lane.pending) for lane in lanes if lane.pace is pace]) if pace.in_flight else 0
            pace.look(waiting, now_us)
        for lane in lanes:
            if lane.pace.open:
                lane.queued = False
                lane.flush(now_us)
            else:
                self.lanes_to_flush.append(lane)
                self.wake_at(lane.pace.opens_us)

    def wake_at(self, us: int) -> None:
        if us < self.wake_us:
            self.wake_us = us

    def back_off_us(self, failures: int) -> int:
        """How long to wait after that many failures in a row: doubling, with half of it jitter."""
        longest = min(self.limits.back_off_ms_min << min(failures - 1, 16), self.limits.back_off_ms_max) * 1000
        return longest // 2 + self.random.randrange(longest // 2 + 1)

    def remaining_ms(self, deadline_us: int, now_us: int) -> int:
        """A deadline as it travels: what remains of it, at least 1 ms."""
        return max(1, min((deadline_us - now_us) // 1000, self.limits.timeout_ms_max))


def deadline_exceeded(applied: Certainty, shard: int | None, cause: Exception | None) -> DeadlineExceeded:
    """The error of a call whose deadline passed; ``cause`` is the last that kept it from its result."""
    outcome = "it was not applied" if applied == "no" else "its outcome is unknown"
    because = f" ({cause})" if cause is not None else ""
    kind = Unreachable if isinstance(cause, Unavailable | NotLeader) else DeadlineExceeded
    error = kind(f"the deadline passed; {outcome}{because}", applied=applied, shard=shard)
    error.__cause__ = cause
    return error


def may_concern_one(error: ShardraftError) -> bool:
    """Whether a final refusal of many operations may be due to one of them, or to their number."""
    return not isinstance(error, Unimplemented)


_OUTCOMES: Final = bytes(Outcome)
_OUTCOMES_UNLESS_ABORTED: Final = bytes(outcome for outcome in Outcome if outcome is not Outcome.ABORTED)


def refusal(error: ShardraftError, maybe_applied: bool) -> ShardraftError:
    """An error of its own for one call, with the certainty of the operation instead of the attempt's."""
    own = copy(error)
    own.applied = "unknown" if maybe_applied or error.applied == "unknown" else "no"
    return own


def check_result(batch: FrozenBatch, result: BatchResult) -> None:
    """Raise ``ProtocolError`` unless ``result`` can be the result of ``batch``."""
    first = batch.calls[0]
    is_atomic = isinstance(first, AtomicCall)
    operations = batch.operations
    outcomes = result.outcomes
    all_written = len(outcomes) == operations and is_all(outcomes, Outcome.WRITTEN)
    if all_written and not (result.found_revisions or result.revisions):
        return  # As nearly every result is.
    conflicts = outcomes.count(Outcome.CONFLICT)
    # Only a conflict or a key outside the shard can abort the other operations of an atomic batch.
    aborts = is_atomic and (conflicts or Outcome.WRONG_SHARD in outcomes)
    if (
        len(outcomes) != operations
        or len(result.found_revisions) != conflicts + outcomes.count(Outcome.ADDED)
        or ((Outcome.ADDED in outcomes or Outcome.NOT_ADDED in outcomes) and not _has_add(batch))
        or (result.revisions and len(result.revisions) != operations)
        or outcomes.translate(None, _OUTCOMES if aborts else _OUTCOMES_UNLESS_ABORTED)
    ):
        raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"a result that does not fit its {operations} operations")


def _has_add(batch: FrozenBatch) -> bool:
    return any(isinstance(call, WriteCall) and call.kind == ADD for call in batch.calls)


def complete_all(calls: BatchCalls, revision: int, exchange: Exchange) -> None:
    """Complete each of ``calls`` as written, with consecutive revisions; the hot end of the hot path."""
    completed = exchange.completed
    for call in calls:
        if isinstance(call, PutsCall):
            call.first_revision = revision
            exchange.complete(call)
            revision += len(call.keys)
            continue
        assert isinstance(call, WriteCall)
        if not call.done:
            call.revision = revision
            if call.group is None:
                call.done = True
                completed.append(call)
            else:
                exchange.complete(call)
        revision += 1


def expire_batch(batch: FrozenBatch, now_us: int, shard: int | None, exchange: Exchange) -> int:
    """Fail the calls of a frozen batch whose deadline passed; the earliest that remains, NEVER_US if none does.

    A call is certainly not applied only when no attempt may have been applied *and* none ever will be, that
    is, when no neighbour keeps the batch alive.
    """
    live = [call for call in batch.calls if not call.done]
    late = [call for call in live if call.deadline_us <= now_us]
    dies = len(late) == len(live) and not batch.in_flight
    for call in late:
        certainty: Certainty = "no" if dies and not batch.maybe_applied else "unknown"
        exchange.fail(call, deadline_exceeded(certainty, shard, batch.cause))
    return min((call.deadline_us for call in live if call.deadline_us > now_us), default=NEVER_US)


def expire_calls(
    calls: Iterable[Call],
    now_us: int,
    shard: int | None,
    cause: ShardraftError | None,
    exchange: Exchange,
) -> int:
    """Fail the unsent ``calls`` whose deadline passed; the earliest that remains, NEVER_US if none does."""
    earliest = NEVER_US
    for call in calls:
        if call.done:
            continue
        if call.deadline_us <= now_us:
            exchange.fail(call, deadline_exceeded("no", shard, cause))
        elif call.deadline_us < earliest:
            earliest = call.deadline_us
    return earliest
