"""A leader's index of lock queues, and the requests that wait in them (docs/protocol/locks.md).

The index is a cache of the claims' keys in order of revision. It is loaded by a scan and kept current from the change
history, so it is neither replicated nor stored, and it includes the claims of clients that never send a
``LockRequest``.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from heapq import heappop, heappush
from typing import Final

from shardraft.errors import InvalidArgument, NotLeader, Overloaded, ShardraftError, WrongShard
from shardraft.host.context import HostContext
from shardraft.host.serving.client_accounts import ClientAccounts
from shardraft.host.voter import Voter
from shardraft.kv.scan import ROW_BYTES
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.requests import ErrorReply, PollProgress
from shardraft.requests.locks import (
    CLAIM_ID_BYTES,
    HOLDER_NAME_BYTES_MAX,
    REQUESTED_CLAIMS_MAX,
    ClaimClientsReply,
    ClaimClientsRequest,
    LockReply,
    LockRequest,
)
from shardraft.requests.standing import limit_periods, round_period_ms
from shardraft.shards.keyspace import prefix_range
from shardraft.types import NEVER_US, Revision, ShardId

INDEX_ITEMS_MAX: Final = 100_000
"""The most claims and waiting requests in one shard's index of lock queues.

Above this limit the index is dropped, and clients scan their queues instead.
"""
IDLE_QUEUES_MAX: Final = 256
"""The most lock queues without a waiting request that stay cached per shard. The least recently used is evicted."""
_IDLE_REVISIONS_MAX: Final = 256
"""An unused index that lags by more revisions than this is cheaper to load again than to update."""


class _Waiter:
    def __init__(self, serial: int, connection: int, request: LockRequest) -> None:
        self.serial = serial
        self.connection = connection
        self.request = request
        self.is_due = not request.claim
        """Whether to answer the request regardless of its claim's position in the queue."""
        self.period_us = 0
        self.reports_left = 0
        """How many progress reports a standing request still gets before its reply."""


class _Queue:
    """The claims of one lock."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.load_from: bytes | None = prefix
        """Where the initial scan continues; None once it is complete."""
        self.revisions: dict[bytes, Revision] = {}
        self.order: list[tuple[Revision, bytes]] = []
        self.waiters: dict[bytes, dict[int, _Waiter]] = {}
        """The waiting requests, by claim and then by serial number."""
        self.to_check: dict[bytes, None] = {}
        """Claims whose waiters may be answerable. Only these are checked, so the cost does not grow with the queue."""

    def update(self, claim: bytes, revision: Revision) -> int:
        """Record a claim's revision (0: deleted). Returns the change in the number of claims."""
        former = self.revisions.pop(claim, 0)
        if former:
            del self.order[bisect_left(self.order, (former, claim))]
        if revision:
            self.revisions[claim] = revision
            insort(self.order, (revision, claim))
        if claim in self.waiters:
            self.to_check[claim] = None
            for waiter in self.waiters[claim].values():
                waiter.is_due |= not revision
        return int(revision > 0) - int(former > 0)

    def take_answerable(self, applied: Revision) -> list[_Waiter]:
        if self.order:
            self.to_check[self.order[0][1]] = None
        waiters = [waiter for claim in self.to_check for waiter in self.waiters.get(claim, {}).values()]
        self.to_check.clear()
        return [waiter for waiter in waiters if waiter.is_due or self._has_answer(waiter.request, applied)]

    def _has_answer(self, request: LockRequest, applied: Revision) -> bool:
        if request.claim not in self.revisions:
            return 0 < request.claim_revision <= applied
        return not request.until_first or self.order[0][1] == request.claim

    def reply(self, request: LockRequest, machine: ShardStateMachine, clients: ClientAccounts) -> LockReply:
        own = self.revisions.get(request.claim, 0)
        position = bisect_left(self.order, (own, request.claim))
        holder_revision, holder = self.order[0] if self.order else (0, b"")
        previous_revision, previous = self.order[position - 1] if position else (0, b"")
        stored = machine.get(self.prefix + holder) if position else None
        name = b"" if stored is None else stored.value[:HOLDER_NAME_BYTES_MAX]
        client = clients.client_of(self.prefix + holder) if position else ""
        return LockReply(
            request.request_id, machine.revision, own, holder, holder_revision, name, previous, previous_revision,
            client,
        )  # fmt: skip


class _ShardIndex:
    """The cached queues of one shard as of ``revision``, for one term of leadership."""

    def __init__(self, voter: Voter) -> None:
        self.term = voter.raft.term
        self.end = voter.machine.key_range.end
        self.revision = voter.machine.revision
        self.queues: dict[bytes, _Queue] = {}
        self.changed: dict[bytes, _Queue] = {}
        self.waiters: dict[int, _Waiter] = {}
        self.claim_count = 0
        self._idle: dict[bytes, None] = {}

    def add(self, waiter: _Waiter) -> None:
        prefix = waiter.request.prefix
        if prefix not in self.queues:
            self.queues[prefix] = _Queue(prefix)
        self._idle.pop(prefix, None)
        self.queues[prefix].waiters.setdefault(waiter.request.claim, {})[waiter.serial] = waiter
        self.waiters[waiter.serial] = waiter
        self.check_soon(waiter.request)

    def check_soon(self, request: LockRequest) -> None:
        queue = self.changed[request.prefix] = self.queues[request.prefix]
        queue.to_check[request.claim] = None

    def remove(self, waiter: _Waiter) -> None:
        queue, claim = self.queues[waiter.request.prefix], waiter.request.claim
        del self.waiters[waiter.serial]
        del queue.waiters[claim][waiter.serial]
        if not queue.waiters[claim]:
            del queue.waiters[claim]
        if not queue.waiters:
            self._idle[queue.prefix] = None
        if len(self._idle) > IDLE_QUEUES_MAX:
            oldest = next(iter(self._idle))
            del self._idle[oldest]
            self.claim_count -= len(self.queues.pop(oldest).order)

    def catch_up(self, voter: Voter, bytes_max: int | None = None) -> bool:
        """Update the index with the changes since ``revision``. Returns False if it must be rebuilt instead."""
        if voter.raft.term != self.term or voter.machine.key_range.end != self.end:
            return False
        read_bytes = 0
        while self.revision < voter.machine.revision:
            if self.revision < voter.history.first_revision() or (bytes_max is not None and read_bytes > bytes_max):
                return False
            changes = voter.history.changes_after(self.revision)
            for number, key in enumerate(changes.keys):
                queue = self.queues.get(key[:-CLAIM_ID_BYTES])
                if queue is not None:
                    revision = 0 if changes.values[number] is None else changes.revisions[number]
                    self.claim_count += queue.update(key[-CLAIM_ID_BYTES:], revision)
                    if queue.waiters:
                        self.changed[queue.prefix] = queue
            self.revision = changes.reached
            read_bytes += changes.size_bytes
        return True

    def load_page(self, queue: _Queue, machine: ShardStateMachine, bytes_max: int) -> int:
        """Continue the initial scan of ``queue``. Returns its cost in bytes."""
        assert queue.load_from is not None
        assert self.revision == machine.revision, "the index must be at the shard's revision before a scan"
        page = machine.scan(queue.load_from, prefix_range(queue.prefix).end, 1 + bytes_max // ROW_BYTES, bytes_max)
        for key, stored in page.rows:
            if key[:-CLAIM_ID_BYTES] == queue.prefix:  # A longer key belongs to a lock with a longer name.
                self.claim_count += queue.update(key[-CLAIM_ID_BYTES:], stored.revision)
        queue.load_from = page.next_start
        return ROW_BYTES + page.spent_bytes


class LockQueues:
    """Answers ``LockRequest`` for the shards that this host leads. A shard without waiting requests costs nothing."""

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._outbox = context.outbox
        self._limits = context.config.limits
        self._active: dict[ShardId, _ShardIndex] = {}
        self._unused: dict[ShardId, _ShardIndex] = {}
        self._deadlines: list[tuple[int, int, ShardId]] = []
        self._serial = 0
        self._has_work = False
        self._turn_bytes = 0

    @property
    def deadline_us(self) -> int:
        """When ``turn`` must be called even if no event arrives."""
        if self._has_work:
            return 0
        return self._deadlines[0][0] if self._deadlines else NEVER_US

    def requested(self, connection: int, request: LockRequest, now_us: int) -> None:
        self._outbox.counters.read_requests += 1
        error = self._unless_leader(request.shard) or self._unless_valid(request)
        if error is not None:
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        if request.shard not in self._active:
            self._active[request.shard] = self._reuse_index(self._voters[request.shard])
        self._serial += 1
        waiter = _Waiter(self._serial, connection, request)
        self._active[request.shard].add(waiter)
        hold_us = 1000 * min(request.hold_ms, self._limits.deadline_ms_max)
        if request.stand_periods:
            period_ms = round_period_ms(request.hold_ms)
            waiter.period_us = 1000 * period_ms
            waiter.reports_left = limit_periods(request.stand_periods, period_ms) - 1
            hold_us = waiter.period_us - now_us % waiter.period_us  # All standing requests then share a turn.
        heappush(self._deadlines, (now_us + hold_us, self._serial, request.shard))
        self._has_work = True

    def clients_requested(self, connection: int, request: ClaimClientsRequest, now_us: int) -> None:
        if len(request.keys) > REQUESTED_CLAIMS_MAX:
            error = InvalidArgument(f"one request can name at most {REQUESTED_CLAIMS_MAX} claims")
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        names = tuple([self._outbox.clients.client_of(key) for key in request.keys])
        self._outbox.reply(connection, ClaimClientsReply(request.request_id, names))

    def _unless_leader(self, shard: ShardId) -> ShardraftError | None:
        voter = self._voters.get(shard)
        if voter is None or not voter.serving or voter.installing or voter.raft.leading is None:
            return NotLeader("only the shard's leader serves lock queues", shard=shard)
        return None

    def _unless_valid(self, request: LockRequest) -> ShardraftError | None:
        if not 0 < len(request.prefix) <= self._limits.key_bytes_max or len(request.claim) not in (0, CLAIM_ID_BYTES):
            return InvalidArgument(f"a lock request needs a key prefix, and a claim id of 0 or {CLAIM_ID_BYTES} bytes")
        keys, machine = prefix_range(request.prefix), self._voters[request.shard].machine
        if keys.overlap(machine.key_range).is_empty():
            return WrongShard(epoch=machine.epoch, shard=request.shard)
        if keys.overlap(machine.key_range) != keys:
            return InvalidArgument("the shard does not hold all keys of the lock", shard=request.shard)
        return None

    def _reuse_index(self, voter: Voter) -> _ShardIndex:
        index = self._unused.pop(voter.shard, None)
        if index is None or voter.machine.revision - index.revision > _IDLE_REVISIONS_MAX:
            return _ShardIndex(voter)
        return index if index.catch_up(voter, self._limits.turn_read_bytes_max) else _ShardIndex(voter)

    def turn(self, now_us: int) -> None:
        """Answer the requests whose claim is first in its queue or was deleted, or whose ``hold_ms`` has passed."""
        if not self._active:
            return
        self._has_work, self._turn_bytes = False, self._limits.turn_read_bytes_max
        self._expire_holds(now_us)
        for shard, index in list(self._active.items()):
            error = self._unless_leader(shard)
            if index.claim_count + len(index.waiters) > INDEX_ITEMS_MAX:
                error = Overloaded(f"the shard has more than {INDEX_ITEMS_MAX} lock claims and requests", shard=shard)
            if error is None:
                self._serve(self._voters[shard], index)
                continue
            for waiter in self._active.pop(shard).waiters.values():
                self._outbox.reply(waiter.connection, ErrorReply(waiter.request.request_id, error))
        if not self._active:
            self._deadlines.clear()

    def _expire_holds(self, now_us: int) -> None:
        while self._deadlines:
            deadline_us, serial, shard = self._deadlines[0]
            index = self._active.get(shard)
            if index is not None and serial in index.waiters:
                if deadline_us > now_us:
                    return
                self._hold_ended(index, index.waiters[serial], now_us)
            heappop(self._deadlines)

    def _hold_ended(self, index: _ShardIndex, waiter: _Waiter, now_us: int) -> None:
        request = waiter.request
        # A request that waits for an initial scan gets no report, so that its client can still time out.
        is_loaded = index.queues[request.prefix].load_from is None
        if waiter.reports_left and is_loaded and not self._outbox.pacing.has_unsent(waiter.connection):
            waiter.reports_left -= 1
            self._outbox.reply(waiter.connection, PollProgress(request.request_id))
            due_us = now_us + waiter.period_us - now_us % waiter.period_us
            heappush(self._deadlines, (due_us, waiter.serial, request.shard))
        else:
            waiter.is_due = True
            index.check_soon(request)

    def _serve(self, voter: Voter, index: _ShardIndex) -> None:
        if not index.catch_up(voter):
            waiters = index.waiters
            index = self._active[voter.shard] = _ShardIndex(voter)
            for waiter in waiters.values():
                error = self._unless_valid(waiter.request)  # A split may have moved the lock.
                if error is None:
                    index.add(waiter)
                else:
                    self._outbox.reply(waiter.connection, ErrorReply(waiter.request.request_id, error))
        for queue in list(index.changed.values()):
            if queue.load_from is not None and self._turn_bytes > 0 and not voter.machine.time_slice.is_over:
                self._turn_bytes -= index.load_page(queue, voter.machine, self._turn_bytes)
            if queue.load_from is not None:
                self._has_work = True
                continue
            del index.changed[queue.prefix]
            for waiter in queue.take_answerable(index.revision):
                self._outbox.reply(waiter.connection, queue.reply(waiter.request, voter.machine, self._outbox.clients))
                index.remove(waiter)
        if not index.waiters:
            self._unused[voter.shard] = self._active.pop(voter.shard)
