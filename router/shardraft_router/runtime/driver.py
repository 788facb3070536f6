"""Drives the pure core: hands it what happens, sends what it asks for, and wakes whoever is done.

This is what both faces share. ``Router`` and all that it hands out wait only through a ``Driver``, so the same
coroutines run in the tasks of an event loop (``async_driver``) and in the threads of a blocking program (``blocking``).
"""

from __future__ import annotations

import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, Protocol

import attrs

from shardraft.errors import Applied, DeadlineExceeded, InvalidArgument, ProtocolError, Unavailable
from shardraft.requests import ClientReply
from shardraft.tls.credentials import Credentials
from shardraft.wire.client import CapnpBatchCodec, encode_requests
from shardraft.wire.hello import Hello, Role, decode_hello_reply, encode_hello
from shardraft_router.core import NEVER_US, Call, HostCall, Output, RouterCore, RouterLimits
from shardraft_router.core.locks.renewals import KeyRenewal
from shardraft_router.runtime.dialing import Destinations, Session, TunnelSession
from shardraft_router.runtime.dispatcher import Dispatcher, now_us
from shardraft_router.runtime.waiting import Awaited, Child, Signal, Waiting

RECEIVE_BYTES: Final = 256 << 10
"""What one receive takes at most."""
CONNECT_SECONDS_MAX: Final = 2.0
"""An attempt to connect and say hello that takes longer has failed."""
RETRY_SECONDS_MIN: Final = 0.02
RETRY_SECONDS_MAX: Final = 1.0
"""The wait before the next attempt to connect doubles from the one to the other, each time jittered."""
_LOOKS: Final = 8
"""How often one looks at what has left, within the time in which a silent host is found."""
_CLEANUP_POLL_SECONDS: Final = 0.005

LOGGER: Final = logging.getLogger("shardraft_router")
LOGGER.addHandler(logging.NullHandler())


@attrs.frozen(slots=True)
class Settings:
    """What a router was opened with."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    in_flight_max: int
    zone: str | None = None
    limits: RouterLimits = attrs.field(factory=RouterLimits)
    credentials: Credentials | None = None

    def __attrs_post_init__(self) -> None:
        most, longest = self.in_flight_max, self.limits.timeout_ms_max / 1000
        if isinstance(most, bool) or not isinstance(most, int) or most < 1:
            raise InvalidArgument(f"in_flight_max must be a whole number above 0, not {most!r}")
        if not 0 < self.timeout_seconds <= longest:
            raise InvalidArgument(f"timeout_seconds must be above 0 and at most {longest:g}")
        if self.zone is not None and not isinstance(self.zone, str):
            raise TypeError(f"a zone must be a str, not {type(self.zone).__name__}")


class Connection(Protocol):
    """Keeps one endpoint connected, and tells its driver what happens. None of this waits."""

    endpoint: str

    def send(self, frames: bytes, now_us: int) -> None:
        """Send requests; only between ``connected`` and ``disconnected``."""

    def look_at_queue(self, now_us: int) -> tuple[int, int] | None:
        """Which requests left late, if any did, as ``SendQueue.look`` tells it."""

    def drop(self) -> None:
        """Close the connection, which the core counts as disconnected already, and connect anew."""

    def close(self) -> None:
        """It is not wanted any more; nothing is reported from here on."""


class Scope(Protocol):
    """What is used of a cancel scope."""

    def __enter__(self) -> Scope: ...

    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> bool | None: ...

    def cancel(self) -> None: ...


class LeaseScope:
    """Interrupts the body of a lock when its lease is lost. This base is for threads, which cannot be interrupted."""

    def cancel(self) -> None:
        """The lease is lost."""

    def note_raised(self, error: BaseException) -> None:
        """The caller is about to get this ``LeaseLost``."""

    def leave(self, kind: Any, error: BaseException | None, trace: Any) -> bool:
        """The body has ended. Returns whether ``error`` is this scope's own cancellation."""
        return False


class Driver(ABC):
    """The shell around one ``RouterCore``. ``flush`` asks the face to ``pump`` soon."""

    def __init__(self, settings: Settings, waiting: Waiting, flush: Callable[[], object]) -> None:
        self._random = Random()
        self.destinations = Destinations(settings.endpoints, settings.credentials)
        self.core = RouterCore(
            session=os.urandom(16),
            random=Random(),
            limits=settings.limits,
            codec=CapnpBatchCodec(),
            endpoints=self.destinations.seeds,
        )
        self.dispatcher = Dispatcher(
            self.core,
            waiting,
            timeout_seconds=settings.timeout_seconds,
            in_flight_max=settings.in_flight_max,
            flush=flush,
        )
        self._waiting = waiting
        self._endpoints = settings.endpoints
        self._stale_reads_in_flight = 0
        self._tick_us = NEVER_US
        self._look_us = self.limits.silence_ms_max * 1000 // _LOOKS
        self._connections: dict[str, Connection] = {}
        self._unreachable_since_us: dict[str, int] = {}
        self.renewals: set[KeyRenewal] = set()
        self.is_closing = False
        self.logs_outages = True
        """Off for probes that wait for a host to start."""

    def __str__(self) -> str:
        return ",".join(self._endpoints) + (", closed" if self.dispatcher.closed else "")

    @property
    def limits(self) -> RouterLimits:
        return self.core.limits

    # --- calls

    def begin(self, timeout_seconds: float | None) -> int:
        """The deadline of a call that starts and takes no turn; RuntimeError where the router cannot be used."""
        return self.dispatcher.deadline_us(timeout_seconds)

    def wait(self, call: Call) -> Awaitable[None]:
        """Wait until ``call``, just submitted to the core, is done. Unavailable where the router was closed since."""
        if self.dispatcher.closed:
            raise self._ended("no")
        return self.dispatcher.wait(call)

    async def wait_for_hosts(self, calls: Sequence[HostCall], applied: Applied = "no") -> None:
        """Wait until all questions are answered or failed. Unavailable when the router is closed first.

        ``applied`` is what is known of earlier attempts to get the same done.
        """
        try:
            for call in calls:
                if not call.done and not self.dispatcher.closed:
                    await self.dispatcher.wait(call)
        finally:
            for call in calls:
                self.core.cancel(call)
        if self.dispatcher.closed and any(call.reply is None for call in calls):
            is_unknown = any(call.error is not None and call.error.applied == "unknown" for call in calls)
            raise self._ended("unknown" if is_unknown else applied)

    async def take_turn(self, timeout_seconds: float | None) -> int:
        """Wait for a place; the deadline of the call, which must begin at once. Raises DeadlineExceeded."""
        dispatcher = self.dispatcher
        deadline_us = dispatcher.deadline_us(timeout_seconds)
        turn = dispatcher.call_slots.join()
        has_slot = False
        try:
            has_slot = await self._wait_in_line(turn, deadline_us) and turn.granted
        finally:
            dispatcher.call_slots.come(turn)
            if not has_slot:
                dispatcher.grant_slots()
        if dispatcher.closed:
            raise dispatcher.closed_error()
        if not has_slot:
            raise DeadlineExceeded(
                f"timed out waiting for a call slot (in_flight_max={dispatcher.in_flight})", applied="no"
            )
        dispatcher.flush_soon()  # Then it is seen whether the call took the place: it may be refused at once.
        return deadline_us

    async def await_map(self, deadline_us: int) -> None:
        """Wait until a host has told the shard map, and with it how large a value may be."""
        if self.core.shard_map is None:
            call = self.core.await_map(deadline_us)
            await self.wait(call)
            if call.error is not None:
                raise call.error

    async def sleep(self, seconds: float) -> None:
        await self.wait_until(self.signal(), now_us() + round(seconds * 1e6))

    async def wait_for_cleanup(self, is_done: Callable[[], bool]) -> None:
        """Wait briefly for deletes in the background, even when cancelled. Keys that remain expire by themselves."""
        deadline_us = now_us() + 1000 * self.limits.release_ms_max
        with self.cancel_scope(shield=True), suppress(Unavailable):  # Another thread may close the router.
            while not self.dispatcher.closed and not is_done() and now_us() < deadline_us:
                self.dispatcher.flush_soon()
                await self.sleep(_CLEANUP_POLL_SECONDS)

    def can_call(self) -> bool:
        """Whether the caller runs in this driver's event loop, if it has one."""
        try:
            self._waiting.check_caller()
        except RuntimeError:
            return False
        return True

    def signal(self) -> Signal:
        return Signal(self._waiting)

    # --- what each face does in its own way

    def log(self, level: int, message: str, *arguments: object) -> None:
        """Log to the client's logger."""
        LOGGER.log(level, message, *arguments)

    def lease_scope(self) -> LeaseScope:
        """Begin the body of a lock in the calling task."""
        return LeaseScope()

    @abstractmethod
    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run ``callback`` where it may use the core. Safe in any thread and in finalizers; ignored once closed."""

    @abstractmethod
    async def wait_until(self, signal: Signal, deadline_us: int) -> bool:
        """Wait for ``signal``; False when the deadline came first."""

    @abstractmethod
    def cancel_scope(self, *, shield: bool = False) -> Scope:
        """As anyio's. Nothing cancels a thread, so there it does nothing."""

    @abstractmethod
    async def run_blocking(self, function: Callable[[], object]) -> object:
        """Call a function that may block, without holding up the router's other calls."""

    @abstractmethod
    def spawn(self, work: Child) -> None:
        """Run ``work`` in the background until it returns or the router is closed."""

    def run_until(self, ended: Signal, needed_us: int) -> None:  # noqa: B027  # An event loop always runs the core.
        """Keep the core running from ``needed_us`` at the latest until ``ended`` is set, even if no call waits."""

    @abstractmethod
    async def _wait_in_line(self, turn: Awaited, deadline_us: int) -> bool:
        """Whether ``turn`` was woken before the deadline."""

    @abstractmethod
    def _connect(self, endpoint: str) -> Connection:
        """Begin to keep ``endpoint`` connected."""

    @abstractmethod
    def _tick_sooner(self) -> None:
        """The core has a deadline before ``_tick_us``."""

    # --- life

    @property
    def fault(self) -> BaseException | None:
        """What broke the router down: a bug, since every operating error is handled."""
        return self.dispatcher.fault

    def _start_leaving(self) -> None:
        """Start to delete the keys of lock waiters and registrations, which would otherwise stay for their TTL."""
        self.is_closing = True
        for claim in list(self.core.locks.claims):
            claim.stop_waiting()
        for renewal in self.renewals:
            renewal.stop()

    async def _leave_cluster(self) -> None:
        if not self.dispatcher.closed:
            self._start_leaving()
            claims = self.core.locks.claims
            await self.wait_for_cleanup(lambda: not self.renewals and not any(each.is_releasing for each in claims))
            await self._close_sessions()

    async def _close_sessions(self) -> None:
        """Shards have room for only so many sessions, and short-lived programs would use it up."""
        if self.dispatcher.closed:
            return
        with self.cancel_scope(shield=True):
            for call in self.core.close_sessions(now_us()):
                if not call.done:
                    await self.dispatcher.wait(call)

    def _end(self) -> None:
        """Fail all calls under way, and refuse further ones."""
        if self.fault is not None and not self.dispatcher.closed:
            self.log(logging.ERROR, "the router failed, ending its locks, watches and registrations: %r", self.fault)
        self.dispatcher.closed = True
        self.core.close()
        failed = self.core.take().completed
        for call in failed:
            if call.error is not None:
                call.error = self._ended(call.error.applied)
        self.dispatcher.wake(failed)
        self.dispatcher.wake_held()
        self.dispatcher.end_turns()

    def _ended(self, applied: Applied) -> Unavailable:
        state = "closed" if self.fault is None else "failed"
        ended = Unavailable(f"the Router {state} while the call was in flight", applied=applied)
        ended.__cause__ = self.fault
        return ended

    # --- the loop of the core

    def pump(self) -> None:
        """Carry out whatever the core asks for. Called after every input; never waits."""
        self._pump(now_us())

    def _pump(self, now: int) -> None:
        self.core.flush(now)
        self._carry_out(self.core.take(), now)

    def _carry_out(self, output: Output, now: int) -> None:
        core = self.core
        self._stale_reads_in_flight = output.stale_reads_in_flight
        for endpoint, frames in encode_requests(output.requests):
            self._connections[endpoint].send(frames, now)
        self.dispatcher.wake_done(output)
        for endpoint in output.drops:
            if endpoint in self._connections:  # It may have been let go since.
                self._connections[endpoint].drop()
                self._log_outage(endpoint, "it gave no usable answer in time")
        if output.wanted is not None:
            self._connect_to(output.wanted)
        if self.dispatcher.call_slots.line:
            self.dispatcher.grant_slots()
        if core.next_deadline_us < self._tick_us:
            self._tick_sooner()

    def _look_at_queues(self, now: int) -> None:
        """No host can answer what it has not got: tell the core which requests took their time to leave."""
        for endpoint, connection in self._connections.items():
            late = connection.look_at_queue(now)
            if late is not None:
                self.core.held_up(endpoint, *late)

    def _connect_to(self, wanted: Sequence[str]) -> None:
        for endpoint in [endpoint for endpoint in self._connections if endpoint not in wanted]:
            self._connections.pop(endpoint).close()
            self._unreachable_since_us.pop(endpoint, None)
            self.core.host_disconnected(endpoint, now_us(), "it is not needed")
            self.dispatcher.flush_soon()
        for endpoint in wanted:
            if endpoint not in self._connections:
                self._connections[endpoint] = self._connect(endpoint)

    # --- what connections tell

    @property
    def cluster_id(self) -> bytes:
        """The cluster that is looked for; empty while it is not known."""
        shard_map = self.core.shard_map
        return b"" if shard_map is None else shard_map.cluster_id

    def is_unreachable(self, endpoint: str) -> bool:
        """Whether an outage of this endpoint has been logged and has not ended."""
        return endpoint in self._unreachable_since_us

    def hello(self) -> bytes:
        """What a connection says first."""
        return encode_hello(Hello(role=Role.CLIENT, cluster_id=self.cluster_id, founding_id=self.core.founding_id))

    def greeted_by(self, endpoint: str, frame: bytes, session: Session | None) -> tuple[int, int]:
        """The host and tier that answered a hello so. Raises ``ProtocolError`` for a refusal."""
        reply = decode_hello_reply(frame)
        if reply.error is not None:
            raise ProtocolError(reply.error.code, reply.error.text)
        tls = session.tls if isinstance(session, TunnelSession) else session
        if tls is not None:
            tls.principal.check_answer(reply)
        self.core.check_founding(endpoint, reply.founding_id)
        return reply.host, reply.tier

    def retry_seconds(self, failures: int) -> float:
        """The wait before the next attempt to connect."""
        longest: float = min(RETRY_SECONDS_MIN * 2 ** min(failures - 1, 16), RETRY_SECONDS_MAX)
        return longest * (0.5 + self._random.random() / 2)

    def connected(self, connection: Connection, host: int, tier: int) -> None:
        """It has said hello."""
        if self._connections.get(connection.endpoint) is not connection:
            return  # It was let go between the answer's arrival and its task's turn.
        now = now_us()
        if (since_us := self._unreachable_since_us.pop(connection.endpoint, None)) is not None:
            self.log(logging.INFO, "reconnected to %s after %.1f s", connection.endpoint, (now - since_us) / 1e6)
        self.destinations.connected(connection.endpoint)
        self.core.host_connected(connection.endpoint, host, tier, now)
        self._pump(now)

    def received(self, connection: Connection, replies: Sequence[ClientReply]) -> None:
        """Replies arrived. Raises ``ProtocolError`` for one that answers nothing that was asked."""
        now = now_us()
        dispatcher = self.dispatcher
        if dispatcher.flush_scheduled and self._stale_reads_in_flight >= self.limits.paced_operations_min:
            self.pump()  # Reads that wait to leave need not wait for those that these answers bring.
        for reply in replies:
            self.core.received(connection.endpoint, reply, now)
        self._carry_out(self.core.take(), now)
        if self.core.wants_flush:
            dispatcher.answers_first = True
            dispatcher.flush_soon()

    def heard(self, connection: Connection) -> None:
        """A part of a reply arrived."""
        self.core.heard(connection.endpoint, now_us())

    def disconnected(self, connection: Connection, reason: str) -> None:
        """It is gone, or could not be made."""
        reason = self.destinations.describe(connection.endpoint, reason)
        self._log_outage(connection.endpoint, reason)
        self.core.host_disconnected(connection.endpoint, now_us(), reason)
        self.pump()

    def _log_outage(self, endpoint: str, reason: str) -> None:
        """Once per outage, not for each attempt to reconnect."""
        if self.logs_outages and endpoint not in self._unreachable_since_us and not self.is_closing:
            self._unreachable_since_us[endpoint] = now_us()
            self.log(logging.WARNING, "%s is unreachable, retrying: %s", endpoint, reason)


def why_failed(error: Exception) -> str:
    """Why a connection failed, in a few words."""
    cause: BaseException = error
    while (deeper := cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause.__cause__) is not None:
        cause = deeper
    if isinstance(cause, OSError) and cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)  # Each library has a longer text of its own for the same.
    if isinstance(cause, OSError) and cause.strerror:
        return cause.strerror
    return str(cause) or type(cause).__name__
