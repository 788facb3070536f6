"""Client requests that wait: for a commit, for a read round, or for an index to be applied."""

from __future__ import annotations

import heapq
from typing import Final, TypeAlias

from shardraft.config import Limits
from shardraft.errors import Applied, DeadlineExceeded, Overloaded, ShardraftError
from shardraft.host.outbox import Outbox
from shardraft.kv.commands import Batch
from shardraft.kv.transactions.table import Hold
from shardraft.requests import (
    ChangeMembersRequest,
    ClientReply,
    ClientRequest,
    CompactRequest,
    ErrorReply,
    ReadRequest,
    ScanRequest,
    TransferRequest,
    WriteRequest,
)
from shardraft.requests.placement import MoveRequest
from shardraft.requests.splits import MeasureRequest, RecordSplitRequest, SplitRequest
from shardraft.types import Index, Term

WaitingRequest: TypeAlias = (
    WriteRequest
    | ReadRequest
    | ScanRequest
    | TransferRequest
    | CompactRequest
    | ChangeMembersRequest
    | MoveRequest
    | RecordSplitRequest
    | SplitRequest
    | MeasureRequest
)


_BEGUN_AT_ONCE: Final = (
    TransferRequest,
    CompactRequest,
    ChangeMembersRequest,
    MoveRequest,
    RecordSplitRequest,
    SplitRequest,
)


class Pending:
    """One request and where its answer goes. Answered exactly once.

    A scan that has to pass over much goes on in later turns: ``request`` then begins where the rest does.

    ``batch`` and ``term`` are set once a write was appended: from then on its outcome is unknown until
    it is applied, and the decoded batch is kept so that nobody decodes it twice.
    """

    __slots__ = (
        "age_us",
        "answered",
        "batch",
        "blocker",
        "connection",
        "contended",
        "holds_index",
        "request",
        "serial",
        "term",
    )

    def __init__(self, serial: int, connection: int, request: WaitingRequest) -> None:
        self.serial = serial
        self.connection = connection
        self.request: WaitingRequest = request
        self.answered = False
        self.contended = False
        self.batch: Batch | None = None
        self.term: Term = 0
        self.age_us: int | None = 0
        """Of a read: how old its answer was at most when it arrived; None when that is not proved."""
        self.holds_index: Index = 0
        """A linearizable read waits for holds taken up to this index. Later ones could make it wait forever."""
        self.blocker: Hold | None = None
        """The hold that it waits for."""

    @property
    def applied(self) -> Applied:
        """What may have become of it if it is given up on at this moment."""
        began = self.batch is not None or isinstance(self.request, _BEGUN_AT_ONCE)
        return "unknown" if began else "no"


class PendingRequests:
    """All waiting requests of a host: their number, their deadlines and the way to answer them.

    At ``requests_in_flight_max`` a request is refused as Overloaded. A deadline above ``deadline_ms_max``
    is capped. What is answered goes at once, with its payload; only its deadline stays until it comes up.
    """

    __slots__ = ("_deadlines", "_limits", "_outbox", "_serial", "_waiting")

    def __init__(self, limits: Limits, outbox: Outbox) -> None:
        self._limits = limits
        self._outbox = outbox
        self._deadlines: list[tuple[int, int]] = []
        self._waiting: dict[int, Pending] = {}
        """By serial number, which tells of whom a deadline is."""
        self._serial = 0

    @property
    def count(self) -> int:
        return len(self._waiting)

    def admit(self, connection: int, request: WaitingRequest, now_us: int) -> Pending | None:
        """Begin waiting; None when it was refused (and answered) at once."""
        if len(self._waiting) >= self._limits.requests_in_flight_max:
            self.refuse(connection, request, Overloaded("this host holds too many requests", shard=request.shard))
            return None
        if request.timeout_ms <= 0:
            error = DeadlineExceeded("the deadline had passed on arrival", shard=request.shard)
            self.refuse(connection, request, error)
            return None
        deadline_us = now_us + 1000 * min(request.timeout_ms, self._limits.deadline_ms_max)
        self._serial += 1
        pending = self._waiting[self._serial] = Pending(self._serial, connection, request)
        heapq.heappush(self._deadlines, (deadline_us, self._serial))
        return pending

    def refuse(self, connection: int, request: ClientRequest, error: ShardraftError) -> None:
        self._outbox.counters.refused(error)
        self._outbox.reply(connection, ErrorReply(request.request_id, error))

    def answer(self, pending: Pending, reply: ClientReply) -> None:
        """Send the one answer; a request whose deadline passed was answered before and stays so."""
        if pending.answered:
            return
        self.drop(pending)
        self._outbox.reply(pending.connection, reply)

    def drop(self, pending: Pending) -> None:
        """Nobody waits for the answer any more."""
        if not pending.answered:
            pending.answered = True
            del self._waiting[pending.serial]

    def fail(self, pending: Pending, error: ShardraftError) -> None:
        if not pending.answered:
            self._outbox.counters.refused(error)
        self.answer(pending, ErrorReply(pending.request.request_id, error))

    @property
    def deadline_us(self) -> int | None:
        """When ``expire`` must next be called."""
        deadlines, waiting = self._deadlines, self._waiting
        while deadlines and deadlines[0][1] not in waiting:
            heapq.heappop(deadlines)
        return deadlines[0][0] if deadlines else None

    def expire(self, now_us: int) -> None:
        """Answer every request whose deadline has passed."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][0] <= now_us:
            pending = self._waiting.get(heapq.heappop(deadlines)[1])
            if pending is not None:
                shard = pending.request.shard
                error = DeadlineExceeded("the deadline passed first", applied=pending.applied, shard=shard)
                self.fail(pending, error)
