"""Drives the pure core: flushes once per loop pass, wakes whoever is done, keeps time and connections.

One task flushes (woken by the first operation of a pass, so that everything submitted until it runs
shares a batch), one keeps time, and one per endpoint keeps a connection. None belongs to a caller.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from random import Random
from typing import Final

import anyio
from anyio.abc import ByteStream, TaskGroup

from shardraft.errors import Applied, DeadlineExceeded, Unavailable
from shardraft.requests import ClientReply
from shardraft.wire.client import CapnpBatchCodec, encode_requests
from shardraft_router.channels import Channel
from shardraft_router.connection import Connection
from shardraft_router.core import NEVER_US, Call, HostCall, Output, RouterCore, RouterLimits
from shardraft_router.dispatcher import Dispatcher, now_us
from shardraft_router.waiting import Child, Signal, Waiting, nobody_waits, waiting_here

_PASSES_TO_READ: Final = 3
"""After so many passes of an event loop each task has what had arrived."""
_LOOKS: Final = 8
"""How often one looks at what has left, within the time in which a silent host is found."""


class Driver:
    """The shell around one ``RouterCore``: tasks and connections. Calls go through its ``dispatcher``."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_seconds: float,
        in_flight_max: int,
        limits: RouterLimits,
        entropy: bytes,
    ) -> None:
        self.limits = limits
        self.random = Random(entropy[16:32])
        self.core = RouterCore(
            session=entropy[:16],
            random=Random(entropy[32:]),
            limits=limits,
            codec=CapnpBatchCodec(),
            endpoints=endpoints,
        )
        self._waiting: Waiting = waiting_here()
        self._flush_wanted = Signal(self._waiting)
        self._time_changed = Signal(self._waiting)
        self.dispatcher = Dispatcher(
            self.core,
            self._waiting,
            timeout_seconds=timeout_seconds,
            in_flight_max=in_flight_max,
            flush=self._flush_wanted.set,
        )
        self._stale_reads_under_way = 0
        self._tick_us = NEVER_US
        self._look_us = limits.silence_ms_max * 1000 // _LOOKS
        self._connections: dict[str, Connection] = {}
        self._tasks: TaskGroup | None = None
        self._unstarted: list[Child] = [self._keep_flushing, self._keep_time]
        self._scope = anyio.CancelScope()
        self._finished = anyio.Event()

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
        turn = dispatcher.places.join()
        has_place = False
        try:
            with anyio.move_on_after(max(0.0, (deadline_us - now_us()) / 1e6)) as scope:
                await self._waiting.wait(turn, nobody_waits)
            has_place = turn.granted and not scope.cancelled_caught
        finally:
            dispatcher.places.come(turn)
            if not has_place:
                dispatcher.grant_places()
        if dispatcher.closed:
            raise dispatcher.closed_error()
        if not has_place:
            raise DeadlineExceeded(f"{dispatcher.in_flight} calls were under way all the time", applied="no")
        dispatcher.flush_soon()  # Then it is seen whether the call took the place: it may be refused at once.
        return deadline_us

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def wait_until(self, signal: Signal, deadline_us: int) -> bool:
        """Wait for ``signal``; False when the deadline came first."""
        with anyio.move_on_after(max(0.0, (deadline_us - now_us()) / 1e6)) as scope:
            await signal.wait()
        return not scope.cancelled_caught

    def cancel_scope(self, *, shield: bool = False) -> anyio.CancelScope:
        return anyio.CancelScope(shield=shield)

    def spawn(self, work: Child) -> None:
        """Run ``work`` in the background until it returns or the router is closed."""
        if self._tasks is None:
            self._unstarted.append(work)
        elif not self.dispatcher.closed:
            self._tasks.start_soon(self.guarded(work))

    # --- life

    def open(self) -> None:
        """Start the tasks; connections are made in the background."""
        self._waiting.spawn(self._run)

    async def close(self) -> None:
        """End all tasks and connections; calls under way fail."""
        self._end()
        self._scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._finished.wait()

    @property
    def fault(self) -> BaseException | None:
        """What broke the router down: a bug, since every operating error is handled."""
        return self.dispatcher.fault

    def _end(self) -> None:
        """Fail all calls under way, and refuse further ones."""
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
        state = "closed" if self.fault is None else "broke down"
        ended = Unavailable(f"the Router {state} while the call was under way", applied=applied)
        ended.__cause__ = self.fault
        return ended

    async def _run(self) -> None:
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    self._tasks = tasks
                    for work in self._unstarted:
                        self.spawn(work)
                    self.pump()
        except Exception as fault:  # Raised to every caller instead of ending the whole program.
            self.dispatcher.fault = fault
            self._end()
        except (KeyboardInterrupt, BaseExceptionGroup):
            self._end()  # A Ctrl-C met this task; whoever spawned it passes it on.
            raise
        finally:
            self._finished.set()

    # --- the loop of the core

    def pump(self) -> None:
        """Carry out whatever the core asks for. Called after every input; never waits."""
        self._pump(now_us())

    def _pump(self, now: int) -> None:
        self.core.flush(now)
        self._carry_out(self.core.take(), now)

    def _carry_out(self, output: Output, now: int) -> None:
        core = self.core
        self._stale_reads_under_way = output.stale_reads_under_way
        for endpoint, frames in encode_requests(output.requests):
            self._connections[endpoint].send(frames, now)
        self.dispatcher.wake_done(output)
        for endpoint in output.drops:
            self._connections[endpoint].drop()
        if output.wanted is not None:
            self._connect_to(output.wanted)
        if self.dispatcher.places.line:
            self.dispatcher.grant_places()
        if core.next_deadline_us < self._tick_us:
            self._time_changed.set()

    async def _keep_flushing(self) -> None:
        dispatcher = self.dispatcher
        while True:
            await self._flush_wanted.wait()
            if dispatcher.answers_first:
                # Replies have woken tasks: what these ask for next joins this flush.
                dispatcher.answers_first = False
                await anyio.lowlevel.checkpoint()
            dispatcher.flush_scheduled = False
            self.pump()
            # What leaves was handed to the sockets, or to tasks that were woken before these are.
            dispatcher.wake_held()

    async def _keep_time(self) -> None:
        core = self.core
        while True:
            if core.next_deadline_us == NEVER_US:
                self._tick_us = NEVER_US
                await self._time_changed.wait()
            else:
                now = now_us()
                self._tick_us = min(core.next_deadline_us, now + self._look_us)
                with anyio.move_on_after(max(0.0, (self._tick_us - now) / 1e6)):
                    await self._time_changed.wait()
            if now_us() > self._tick_us + self._look_us:
                # The program kept the event loop busy: read what has arrived before anybody is called silent.
                for _ in range(_PASSES_TO_READ):
                    await anyio.lowlevel.checkpoint()
            now = now_us()
            self._look_at_queues(now)
            if now >= core.next_deadline_us:
                core.tick(now)
                self._pump(now)

    def _look_at_queues(self, now: int) -> None:
        """No host can answer what it has not got: tell the core which requests took their time to leave."""
        for endpoint, connection in self._connections.items():
            late = connection.look_at_queue(now)
            if late is not None:
                self.core.held_up(endpoint, *late)

    def _connect_to(self, wanted: Sequence[str]) -> None:
        assert self._tasks is not None
        for endpoint in [endpoint for endpoint in self._connections if endpoint not in wanted]:
            self._connections.pop(endpoint).close()
            self.core.host_disconnected(endpoint, now_us(), "it is not needed")
            self.dispatcher.flush_soon()
        for endpoint in wanted:
            if endpoint not in self._connections:
                connection = self._connections[endpoint] = Connection(endpoint, self)
                self._tasks.start_soon(self.guarded(connection.keep))

    # --- what connections tell

    @property
    def cluster_id(self) -> bytes:
        """The cluster that is looked for; empty while it is not known."""
        shard_map = self.core.shard_map
        return b"" if shard_map is None else shard_map.cluster_id

    def signal(self) -> Signal:
        return Signal(self._waiting)

    def channel(self, stream: ByteStream) -> Channel:
        return self._waiting.channel(stream)

    def guarded(self, child: Child) -> Child:
        return self._waiting.guarded(child)

    def interrupt(self) -> None:
        self._waiting.interrupt()

    def connected(self, connection: Connection, host: int, tier: int) -> None:
        """It has said hello."""
        now = now_us()
        self.core.host_connected(connection.endpoint, host, tier, now)
        self._pump(now)

    def received(self, connection: Connection, replies: Sequence[ClientReply]) -> None:
        """Replies arrived. Raises ``ProtocolError`` for one that answers nothing that was asked."""
        now = now_us()
        dispatcher = self.dispatcher
        if dispatcher.flush_scheduled and self._stale_reads_under_way >= self.limits.paced_operations_min:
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
        self.core.host_disconnected(connection.endpoint, now_us(), reason)
        self.pump()
