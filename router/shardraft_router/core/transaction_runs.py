"""The attempts of a transaction: reading, committing, and waiting to retry (docs/protocol.md, "Transactions").

The caller runs the user's function. Everything else is here, as steps that yield the call to wait for::

    while True:
        run.begin()
        ...  # the function: run.read(run.workspace, keys), and writes to run.workspace
        yield from run.commit()
        if run.committed:
            break
        yield from run.prepare_retry()
    run.leave_queues()  # also after an error
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from shardraft.errors import Conflict, DeadlineExceeded, TooLarge
from shardraft.kv.commands import ABSENT
from shardraft.requests import Consistency
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US
from shardraft_router.core.calls import AtomicCall, Call, ReadGroup
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.key_queues import KeyQueues, KeyTicket
from shardraft_router.core.reservations import MarkerAccess, Reservations
from shardraft_router.core.tasks import CoreTasks, Steps
from shardraft_router.core.transactions import Operation, Workspace

TURN_US_MIN: Final = 100_000
TURN_US_MAX: Final = 2_000_000
"""A turn or reservation lasts four times as long as the transaction's previous attempt, within these bounds."""
STARVING_US: Final = 100_000
"""A transaction that has been losing to other routers for this long reserves the key."""
_RESERVATION_BACK_OFF: Final = 7
"""Routers that wait for a reservation back off as if after this many conflicts, however often they have lost."""
_RESERVATION_ROUND_TRIPS: Final = 32
"""They wait up to this many round trips, if that is longer. At a fixed rate, the requests of hundreds of routers would
overload the leader and slow down the one transaction that can commit."""


class TransactionCore(MarkerAccess, Protocol):
    """What transactions need of the router's core."""

    @property
    def shard_map(self) -> ShardMap | None: ...

    def read_many(self, keys: Sequence[bytes], consistency: Consistency, deadline_us: int) -> ReadGroup: ...

    def write_atomic(self, writes: Sequence[Operation], deadline_us: int) -> AtomicCall: ...


class Pause(Call):
    """Asks the caller to wait until ``deadline_us``, or until the run calls ``wake``.

    It must not occupy a call slot: queued transactions would use up those that the first in line needs.
    """


class Transactions:
    """What the transactions of one router share."""

    def __init__(self, core: TransactionCore, tasks: CoreTasks, exchange: Exchange) -> None:
        self.core = core
        self.tasks = tasks
        self.exchange = exchange
        self.queues = KeyQueues()
        self.reservations = Reservations(core, exchange.limits.key_bytes_max)
        self.turn_ends_us: dict[TransactionRun, int] = {}
        """The transactions whose function is running in their turn."""

    def expire(self, now_us: int) -> int:
        """Take the turn from stalled functions; returns when to check again."""
        for run, end_us in list(self.turn_ends_us.items()):
            if end_us <= now_us:
                run.leave_queues()
        return min(self.turn_ends_us.values(), default=NEVER_US)


class TransactionRun:
    """One call of ``transact``. The shard map must be known.

    The first attempt starts at once, because only running the function reveals its keys. A nested transaction ignores
    queues and reservations, because the enclosing one may hold them.
    """

    def __init__(
        self,
        shared: Transactions,
        deadline_us: int,
        clock: Callable[[], int],
        wake: Callable[[], object],
        is_nested: bool = False,
    ) -> None:
        self.deadline_us = deadline_us
        self.workspace = Workspace()
        self.committed = False
        self.attempts = 0
        self._shared = shared
        self._clock = clock
        self._wake = wake
        self._is_nested = is_nested
        self._ticket: KeyTicket | None = None
        self._began_us = 0
        self._turn_us = TURN_US_MIN
        self._lost_key = b""
        """The key on which this attempt lost to another writer."""
        self._losses = 0
        self._losing_since_us = 0
        self._has_reserved = False

    def begin(self) -> None:
        """Start an attempt with an empty workspace."""
        self.attempts += 1
        self.workspace, self._lost_key, self._began_us = Workspace(), b"", self._clock()
        if self._ticket is not None:
            shared, end_us = self._shared, self._began_us + self._turn_us
            shared.turn_ends_us[self] = end_us
            shared.exchange.expiry_us = min(shared.exchange.expiry_us, end_us)

    def read(self, workspace: Workspace, keys: Sequence[bytes]) -> Steps:
        """Read ``keys``, at least one, into the workspace of an attempt."""
        self._shared.reservations.poll(keys, self._clock())
        group = self._shared.core.read_many(keys, Consistency.LINEARIZABLE, self.deadline_us)
        yield group
        if group.error is not None:
            raise group.error
        found = group.found()
        for key, revision in zip(keys, group.revisions(), strict=True):
            workspace.note_read(key, found.get(key), revision)

    def commit(self) -> Steps:
        """End the attempt. Unless this raises or sets ``committed``, nothing was written and it must be retried."""
        shared, workspace = self._shared, self.workspace
        shared.turn_ends_us.pop(self, None)
        if not workspace.writes:
            if workspace.reads:
                yield from self._validate()
            self.committed = not self._lost_key
        elif self._is_nested or not workspace.reads or self._may_commit():
            operations = workspace.operations()
            shared.reservations.note_written(workspace.writes)
            call = shared.core.write_atomic(operations, self.deadline_us)
            yield call
            if isinstance(call.error, Conflict):
                self._lost_key = operations[call.conflict_at][1]
            elif call.error is not None:
                raise call.error
            self.committed = call.error is None

    def _may_commit(self) -> bool:
        shared, now_us, accesses = self._shared, self._clock(), self.workspace.accesses()
        # A later attempt commits even if it lost its turn: otherwise slow functions would displace each other forever.
        if self.attempts == 1:
            self._ticket = shared.queues.join(accesses, self._wake)
            if self._ticket.blocked:
                return False
        if not shared.reservations.holds_any(accesses, now_us):
            self._lost_key = shared.reservations.poll(self.workspace.writes, now_us)
        return not self._lost_key

    def _validate(self) -> Steps:
        """Read everything again. Even a single key needs this: it may guard reads made outside the transaction."""
        reads = self.workspace.reads
        # An absent key has no revision to show that it existed in between. Asking for those first gets them into one
        # reply, and so checks them at one instant, even if large values split the read.
        keys = sorted(reads, key=lambda key: reads[key][1] != ABSENT)
        self._check_scope(keys)
        group = self._shared.core.read_many(keys, Consistency.LINEARIZABLE, self.deadline_us)
        yield group
        if group.error is not None:
            raise group.error
        for key, revision in zip(keys, group.revisions(), strict=True):
            if revision != reads[key][1]:
                self._lost_key = key

    def _check_scope(self, keys: Sequence[bytes]) -> None:
        """Apply the limits of a commit to a transaction that only reads."""
        shard_map, keys_max = self._shared.core.shard_map, self._shared.exchange.limits.batch_operations_max
        assert shard_map is not None
        if len(keys) > keys_max:
            raise TooLarge(f"a transaction of {len(keys)} keys is above the limit of {keys_max}")

    def prepare_retry(self) -> Steps:
        """Wait until another attempt is worthwhile. Raises ``DeadlineExceeded``."""
        now_us = self._clock()
        self._turn_us = min(max(4 * (now_us - self._began_us), TURN_US_MIN), TURN_US_MAX)
        holds_reservation = self._shared.reservations.holds_any([self._lost_key], now_us)
        ticket = self._ticket
        if ticket is not None and self._lost_key:
            # If a reservation did not help, the rival is not a transaction, and those behind should not wait for this.
            is_futile = self._has_reserved and not holds_reservation
            group = ticket.groups.get(self._lost_key)
            if is_futile or group is None or self.workspace.accesses()[self._lost_key] & ~group.access:
                self.leave_queues()
        if self._ticket is None and not self._is_nested:
            self._ticket = self._shared.queues.join(self.workspace.accesses(), self._wake)
        if self._ticket is not None and self._ticket.blocked:
            yield from self._wait_for_turn(self._ticket)
        elif self._lost_key:
            if not self._losses:
                self._losing_since_us = now_us
            self._losses += 1
            if holds_reservation or self._is_nested or now_us < self._losing_since_us + STARVING_US:
                yield self._back_off(1 if holds_reservation else self._losses)
            else:
                yield from self._reserve(self._lost_key)

    def _wait_for_turn(self, ticket: KeyTicket) -> Steps:
        while ticket.blocked and self._clock() < self.deadline_us:
            yield Pause(self.deadline_us)
        # Under overload the first in line is always close to its deadline. If each spent its turn timing out, none
        # would commit.
        if self._clock() + 2 * ticket.expected_us >= self.deadline_us:
            raise DeadlineExceeded(
                "the transaction timed out behind others of this router that use the same keys; it was not applied: "
                "run fewer at once, or raise timeout_seconds"
            )

    def _reserve(self, key: bytes) -> Steps:
        reservations = self._shared.reservations
        self._has_reserved = True
        while reservations.can_reserve(key):
            sent_us = self._clock()
            call = reservations.request(key, self._turn_us, sent_us, self.deadline_us)
            yield call
            if call.error is None:
                reservations.granted(key, call.revision, self._turn_us, self._clock())
                return
            if not isinstance(call.error, Conflict):
                return  # A read-only certificate, for example. Retrying without a reservation may still succeed.
            yield self._reservation_back_off(self._clock() - sent_us)
            if reservations.holds_any([key], self._clock()):
                return  # Another transaction of this router, which shares the turn, got it.

    def _reservation_back_off(self, round_trip_us: int) -> Pause:
        now_us = self._clock()
        # Waits shrink as the deadline nears, so old transactions and distant routers still get their chances.
        longest_us = min(_RESERVATION_ROUND_TRIPS * round_trip_us, (self.deadline_us - now_us) // 6)
        if longest_us <= 1000 * self._shared.exchange.limits.back_off_ms_max:
            return self._back_off(_RESERVATION_BACK_OFF)
        return Pause(now_us + self._shared.exchange.random.randint(1, min(longest_us, TURN_US_MAX)))

    def _back_off(self, conflicts: int) -> Pause:
        until_us = self._clock() + self._shared.tasks.conflict_wait_us(conflicts)
        if until_us >= self.deadline_us:
            raise DeadlineExceeded(
                f"the transaction timed out after {self.attempts} attempts because other clients keep changing "
                f"{self._lost_key!r}; it was not applied: shorten the function, or raise timeout_seconds"
            )
        return Pause(until_us)

    def leave_queues(self) -> None:
        """Give up the turn or the position in line, and any reservation. Call it however the transaction ends."""
        shared, ticket = self._shared, self._ticket
        if ticket is None:
            return
        now_us = self._clock()
        self._ticket, self._losses, self._has_reserved = None, 0, False
        shared.turn_ends_us.pop(self, None)
        turn_us = min(now_us - self._began_us, TURN_US_MIN) if self.committed else ticket.expected_us
        shared.queues.leave(ticket, turn_us)
        # One that only waited must not release what the first in line is using.
        keys = [key for key in ticket.groups if not ticket.blocked or key not in shared.queues.by_key]
        shared.reservations.release(keys, shared.queues.by_key, now_us)
