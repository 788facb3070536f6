"""The driver for trio and asyncio, which runs a router's tasks and connections in one event loop.

One task flushes the core. The first call of an event loop pass wakes that task, so all calls that are submitted before
it runs share a batch. A second task runs the core's timers, and each endpoint has a task that maintains its connection.
These tasks belong to the driver, so cancelling a caller does not affect them.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from typing import Any, Final

import anyio
import anyio.lowlevel
import anyio.to_thread
from anyio.abc import ByteStream, SocketAttribute, SocketStream, TaskGroup

from shardraft.config import CLIENT_FRAME_BYTES_MAX
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.platform.names import SLOW_LOOKUP_SECONDS
from shardraft.platform.polling import is_any_broken
from shardraft.types import NEVER_US
from shardraft.wire.client import decode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HELLO_BYTES_MAX
from shardraft.wire.send_queue import SendQueue
from shardraft_router.core import Call
from shardraft_router.core.earlier_writes import EarlierWrites
from shardraft_router.runtime import process_exit
from shardraft_router.runtime.certificates import POLL_US
from shardraft_router.runtime.connecting import Race, find_addresses
from shardraft_router.runtime.dialing import Destination, Session, TunnelSession
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import (
    CLEANUP_POLL_SECONDS,
    Driver,
    LeaseScope,
    Settings,
    why_failed,
)
from shardraft_router.runtime.event_loops import Channel, new_loop_adapter
from shardraft_router.runtime.hello_wait import HelloWait, no_answer
from shardraft_router.runtime.waiting import Awaited, Child, Signal, ignore_abandon

_PASSES_TO_READ: Final = 3
"""The number of event loop passes after which every connection's task has read the data that had arrived."""
_TIMER_PRECISION_US: Final = 2_000
_SOCKET_CHECK_US: Final = 5_000
"""The shortest interval at which flushes check for broken sockets that no reader task has reported yet."""


class AsyncDriver(Driver):
    """A driver that is bound to the event loop in which it was created."""

    _connections: dict[str, AsyncConnection]  # type: ignore[assignment]  # Only ``_connect`` makes them.

    def __init__(self, settings: Settings) -> None:
        self._loop = new_loop_adapter()
        self._flush_wanted = Signal(self._loop)
        self._time_changed = Signal(self._loop)
        self._close_wanted = Signal(self._loop)
        super().__init__(settings, self._loop, self._flush_wanted.set)
        self._tasks: TaskGroup | None = None
        self._unstarted: list[Child] = [self._keep_flushing, self._run_timers, self._close_on_request]
        if self.certificates is not None:
            self._unstarted.append(self._watch_certificates)
        self._scheduled: list[Coroutine[Any, Any, None]] = []
        """The coroutines of spawned tasks that may not have started. Those that never start are closed at shutdown."""
        self._scope = anyio.CancelScope()
        self._finished = anyio.Event()
        self.sockets: set[socket.socket] = set()
        """The sockets of the established connections."""
        self._socket_check_us = 0
        self._ending_deadline_us = 0
        """Once the event loop has cancelled the tasks, the time until which the connections may wait for replies."""

    def open(self) -> None:
        """Start the tasks; connections are made in the background."""
        self._loop.spawn(self._run, self.abandon)
        process_exit.track(self)

    async def close(self) -> None:
        """Stop all tasks and close all connections. Calls in flight fail."""
        try:
            with anyio.CancelScope(shield=True):
                await self._leave_cluster()
        finally:
            self._end()
            self._scope.cancel()
            with anyio.CancelScope(shield=True):
                await self._finished.wait()

    def close_soon(self) -> None:
        """Close from any thread, without waiting."""
        if self.pid != os.getpid() or self.dispatcher.closed:
            return
        if self.is_loop_closed():
            self.abandon()
        elif self._loop.is_stopped_here():
            self._close_now_or_soon()
        else:
            self.call_soon(self._close_now_or_soon)

    def _close_now_or_soon(self) -> None:
        """Close at once if no reply is needed, because the program may never run this loop again."""
        has_writes = self.core.has_unanswered_writes() or not EarlierWrites(self.core).have_ended()
        if self.renewals or self.core.locks.claims or (has_writes and self._loop.is_running()):
            self._close_wanted.set()
        else:
            self.abandon()

    async def _close_on_request(self) -> None:
        await self._close_wanted.wait()
        # The loop may end at any time now. This task is not shielded, because no other task would be left to wake it.
        await self._leave_cluster()
        self._scope.cancel()

    async def loop_is_ending(self, read: Callable[[], Awaitable[None]]) -> None:
        """Send the cleanup requests that ``close`` would send. ``read`` passes one connection's replies to the driver.

        Each connection calls this when the event loop cancels all tasks of a router that was not closed. It waits only
        for unanswered writes, because some sessions cannot end before their replies.
        """
        if self.dispatcher.closed or self._scope.cancel_called:
            return
        if not self._ending_deadline_us:
            self._ending_deadline_us = now_us() + 1000 * self.limits.close_ms_max
            self._start_leaving()
        self.pump()
        while not self.dispatcher.closed and now_us() < self._ending_deadline_us:
            if self._has_deleted_keys() and not self.core.has_unanswered_writes():
                break
            with anyio.move_on_after(CLEANUP_POLL_SECONDS, shield=True):
                await read()
                return  # The connection has failed.
            self.pump()
        self._send_session_ends(is_last=True)

    def _send_session_ends(self, *, is_last: bool) -> None:
        if not self.dispatcher.closed and self._request_session_ends(is_last=is_last):
            self.pump()

    def prepare_exit(self) -> None:
        done = threading.Event()

        def prepare() -> None:
            # The replies are not awaited. That needs a running loop, which would run the program's tasks too.
            is_stopped = not self._loop.is_running()
            with suppress(RuntimeError):  # The core wants a new connection, which only a task can open.
                self._send_session_ends(is_last=is_stopped)
            if is_stopped:
                self.call_soon(self.core.resume_writes)  # An exit handler may run the loop again.
            self._save_cache_files()
            done.set()

        if self.dispatcher.closed:
            return
        if self.is_loop_closed():
            self.abandon()
        elif self.can_call() or not self._loop.is_running():
            prepare()
        else:
            self.call_soon(prepare)
            done.wait(self.limits.close_ms_max / 1000)

    def abandon(self) -> None:
        """Close without running the event loop, and so without waiting for replies. No task may call this."""
        if self.dispatcher.closed or self.pid != os.getpid():
            return
        self.is_closing = True
        # The loop is closed already if the program took its ``close`` method before ``loop_closing`` replaced it.
        is_loop_closed = self.is_loop_closed()
        for awaited in self._loop.awaited() if is_loop_closed else ():
            awaited.waiter = None  # A closed loop raises an error at each attempt to wake a task.
        with suppress(RuntimeError):  # The core wants a new connection, which only a task can open.
            self._send_session_ends(is_last=True)
        self._end()
        if not is_loop_closed:
            self._loop.cancel()
            return
        for each in self.sockets:
            # Only the loop could close a socket through a public interface. uvloop has done so, and has no ``_sock``.
            if (inner := getattr(each, "_sock", None)) is not None:
                inner.close()

    def is_loop_closed(self) -> bool:
        try:
            self._loop.call_soon(lambda: None)
        except RuntimeError:
            return True
        return False

    def call_soon(self, callback: Callable[[], object]) -> None:
        def run() -> None:
            if not self.dispatcher.closed:
                callback()
                self.dispatcher.flush_soon()

        if self.pid == os.getpid():
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon(run)

    def lease_scope(self) -> LeaseScope:
        return self._loop.lease_scope()

    async def wait_until(self, signal: Signal, deadline_us: int) -> bool:
        with anyio.move_on_after(max(0.0, (deadline_us - now_us()) / 1e6)) as scope:
            await signal.wait()
        return not scope.cancelled_caught

    async def run_blocking(self, function: Callable[[], object]) -> object:
        return await anyio.to_thread.run_sync(function)

    def cancel_scope(self, *, shield: bool = False) -> anyio.CancelScope:
        return anyio.CancelScope(shield=shield)

    def spawn(self, work: Child) -> None:
        if self._tasks is None:
            self._unstarted.append(work)
        elif not self.dispatcher.closed:
            self.start_task(self._tasks, self._run_child, work)

    def start_task(self, tasks: TaskGroup, child: Child, *arguments: object) -> None:
        coroutine = self._loop.guarded(child)(*arguments)
        self._scheduled = [*self._never_run(), coroutine]
        self._loop.start_soon(tasks, lambda: coroutine)

    def _never_run(self) -> list[Coroutine[Any, Any, None]]:
        return [coroutine for coroutine in self._scheduled if getcoroutinestate(coroutine) == CORO_CREATED]

    async def _run_child(self, work: Child) -> None:
        try:
            await work()
        except Exception as fault:
            # Fail the calls now: the task group may take long to end, as when a task waits for a worker thread.
            self.dispatcher.fault = fault
            self._end()
            raise

    def _end(self) -> None:
        super()._end()
        if self.fault is None:
            return
        own = self._flush_wanted, self._time_changed, self._close_wanted
        # The core cannot fail a call that it was moving between two queues when the fault occurred.
        for awaited in self._loop.awaited():
            if isinstance(awaited, Call):
                if not awaited.done:
                    awaited.done, awaited.error = True, self._ended("unknown")
                self.dispatcher.wake([awaited])
            elif isinstance(awaited, Signal) and awaited not in own:
                awaited.set()

    def channel(self, stream: ByteStream) -> Channel:
        return self._loop.channel(stream)

    def interrupt(self) -> None:
        self._loop.interrupt()

    async def _wait_in_queue(self, waiter: Awaited, deadline_us: int) -> bool:
        with anyio.move_on_after(max(0.0, (deadline_us - now_us()) / 1e6)) as scope:
            await self._loop.wait(waiter, ignore_abandon)
        return not scope.cancelled_caught

    def _connect(self, endpoint: str) -> AsyncConnection:
        connection = AsyncConnection(endpoint, self)
        self.spawn(connection.run)
        return connection

    def _pump(self, now: int) -> None:
        if now >= self._socket_check_us:
            # In a restored process, the first call can run before the event loop has polled any socket.
            self._socket_check_us = now + _SOCKET_CHECK_US
            if is_any_broken([each.fileno() for each in self.sockets]):
                self.core.suspect_connections(now)
        Driver._pump(self, now)

    def _tick_sooner(self) -> None:
        self._time_changed.set()

    async def _run(self) -> None:
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    self._tasks = tasks
                    for work in self._unstarted:
                        self.spawn(work)
                    self.pump()
        except Exception as fault:  # The fault is raised to every caller instead of ending the whole program.
            self.dispatcher.fault = fault
        finally:
            # Close the coroutines that never started. If ``asyncio.run`` ends before a task's first step, anyio drops
            # its coroutine, and Python would warn that it was never awaited.
            for coroutine in self._never_run():
                coroutine.close()
            self._finished.set()
            # This also runs after Ctrl-C, and when asyncio cancels all tasks at shutdown. No task is left that could
            # wake the waiting callers, so their calls must fail here.
            self._end()

    async def _keep_flushing(self) -> None:
        dispatcher = self.dispatcher
        while True:
            await self._flush_wanted.wait()
            if dispatcher.yield_before_flush:
                # Replies have woken some callers. Let them run first, so that their next calls join this flush.
                dispatcher.yield_before_flush = False
                await self._loop.checkpoint()
            dispatcher.flush_scheduled = False
            self.pump()
            # Wake the callers that ``wake_done`` held back until this flush. The flushed requests are sent before those
            # callers run: they are in the sockets, or with writer tasks that are scheduled first.
            dispatcher.wake_held()

    async def _watch_certificates(self) -> None:
        while not self.dispatcher.closed:
            self._poll_certificates(now_us())
            await anyio.sleep(POLL_US / 1e6)

    async def _run_timers(self) -> None:
        core = self.core
        while True:
            began_us = now_us()
            self._tick_us = min(core.next_deadline_us, self._queues_due_us)
            if self._tick_us == NEVER_US:
                await self._time_changed.wait()
            else:
                await self._loop.wait_at_most(self._time_changed, max(0.0, (self._tick_us - began_us) / 1e6))
            now = now_us()
            if now > self._tick_us + _TIMER_PRECISION_US and now > began_us + self._queue_poll_us:
                # The program may have blocked the event loop for long. Read the replies that have arrived before the
                # timers run, so that no host is wrongly considered unresponsive.
                for _ in range(_PASSES_TO_READ):
                    await self._loop.checkpoint()
                now = now_us()
            if now >= self._queues_due_us:
                self._poll_queues(now)
            if now >= core.next_deadline_us:
                core.tick(now)
                self._pump(now)


class Outbox:
    """Sends frames immediately if the socket accepts them, and otherwise queues them for the writer task.

    The queue needs no limit of its own, because the core limits the batches and reads in flight.
    """

    __slots__ = ("busy", "channel", "filled", "frames")

    def __init__(self, channel: Channel, filled: Signal) -> None:
        self.channel = channel
        self.frames: list[bytes] = []
        self.filled = filled
        self.busy = False
        """Whether the writer task has unsent data. Later frames must then be queued too, to preserve the order."""

    def put(self, frames: bytes) -> None:
        unsent = frames if self.busy else self.channel.send_at_once(frames)
        if unsent:
            self.busy = True
            self.frames.append(unsent)
            self.filled.set()

    def unsent_bytes(self) -> int:
        """The number of bytes that have not reached the peer, including those in the kernel's send buffer."""
        return sum(map(len, self.frames)) + self.channel.unsent_bytes()

    async def keep_sending(self) -> None:
        while True:
            await self.filled.wait()
            while self.frames:
                frames, self.frames = self.frames, []
                await self.channel.send(b"".join(frames))
                del frames  # An idle connection would keep its last request in memory.
            self.busy = False


class AsyncConnection:
    """Keeps one endpoint connected, with one reader task and one writer task. The driver never waits for either."""

    def __init__(self, endpoint: str, owner: AsyncDriver) -> None:
        self.endpoint = endpoint
        self._owner = owner
        self._outbox: Outbox | None = None
        self._layers: Session | None = None
        self._queue = SendQueue()
        self._lifetime = anyio.CancelScope()
        self._session: anyio.CancelScope | None = None
        self._reason = ""

    def send(self, frames: bytes, now_us: int) -> None:
        assert self._outbox is not None, f"{self.endpoint} is not connected"
        if self._layers is not None:
            frames = self._layers.seal(frames)
        self._outbox.put(frames)
        self._queue.sent(len(frames), now_us)

    def poll_send_queue(self, now_us: int) -> tuple[int, int] | None:
        return None if self._outbox is None else self._queue.poll(self._outbox.unsent_bytes(), now_us)

    @property
    def has_backlog(self) -> bool:
        return self._outbox is not None and self._queue.has_backlog

    def drop(self) -> None:
        self._outbox = None
        if self._session is not None:
            self._session.cancel()

    def close(self) -> None:
        self._outbox = None
        self._lifetime.cancel()

    async def run(self) -> None:
        """Connect, and reconnect with backoff after each failure, until ``close`` is called."""
        failures = 0
        with self._lifetime:
            while True:
                self._reason = "the connection closed"
                if await self._connect_and_serve():
                    failures = 0
                failures += 1
                await anyio.sleep(self._owner.retry_seconds(failures, self.endpoint))

    async def _connect_and_serve(self) -> bool:
        """Make one attempt to connect, and serve the connection until it ends.

        Returns whether the attempt succeeded.
        """
        try:
            stream, host, tier = await self._connect(self._owner.destinations.of(self.endpoint))
        except TimeoutError:
            self._reason = no_answer()
        except (OSError, ProtocolError) as error:
            self._reason = _describe(error)
        else:
            await self._serve(stream, host, tier)
            return True
        if not self._lifetime.cancel_called:
            self._owner.disconnected(self, self._reason)
        return False

    async def _find_addresses(self, name: str) -> list[str]:
        """Look up ``name``, however long that takes. Each call that waits for the connection has its own deadline."""
        with anyio.move_on_after(SLOW_LOOKUP_SECONDS):
            return await find_addresses(name)
        self._owner.lookup_is_slow(self, name)
        return await find_addresses(name)

    async def _connect(self, destination: Destination) -> tuple[ByteStream, int, int]:
        """Connect to the first address that accepts the hello. Returns the stream, and the peer's host id and tier.

        A TCP connection alone does not decide, because the kernel also accepts one for a host that hangs.
        """
        addresses = [""] if destination.connected else await self._find_addresses(destination.address.host)
        race: Race[tuple[ByteStream, int, int]] = Race(lambda opened: anyio.aclose_forcefully(opened[0]))
        try:
            return await race.run(addresses, partial(self._connect_to, race, destination))
        except* KeyboardInterrupt:
            self._owner.interrupt()  # The attempts run in tasks of their own, which have no Ctrl-C protection.
        raise OSError("interrupted")

    async def _connect_to(
        self, race: Race[tuple[ByteStream, int, int]], destination: Destination, address: str, *, is_spare: bool = False
    ) -> tuple[ByteStream, int, int]:
        wait = HelloWait(destination, is_spare=is_spare)
        dial_spare = partial(race.add, partial(self._connect_to, race, destination, address, is_spare=True))
        with anyio.fail_after(wait.seconds_left):
            stream = await self._reach(destination, address)
        try:
            host, tier = await self._exchange_hellos(stream, destination.begin_session(), wait, dial_spare)
        except BaseException as error:
            await anyio.aclose_forcefully(stream)
            if isinstance(error, anyio.BrokenResourceError | anyio.EndOfStream):
                raise ProtocolError(ErrorCode.UNAVAILABLE, _describe(error)) from None
            raise
        return stream, host, tier

    async def _reach(self, destination: Destination, address: str) -> ByteStream:
        """Open a stream. Raises ``OSError`` for any unusable address, whichever error the library raised.

        Addresses are received from other hosts, and an invalid address must not affect the other connections.
        """
        if destination.connected is not None:
            return await SocketStream.from_socket(destination.connected)
        try:
            return await anyio.connect_tcp(address, destination.address.port)
        except OSError:
            raise
        except Exception:
            raise OSError("the address is not usable") from None

    async def _exchange_hellos(
        self, stream: ByteStream, layers: Session | None, wait: HelloWait, dial_spare: Callable[[], object]
    ) -> tuple[int, int]:
        """Send the hello and wait for the reply. Returns the peer's host id and tier."""
        hello = self._owner.hello(self.endpoint)
        await stream.send(hello if layers is None else layers.seal(hello))
        decoder = FrameDecoder(HELLO_BYTES_MAX)
        frames: list[bytes] = []
        while not frames:
            data = await self._receive_in_time(stream, wait, dial_spare)
            wait.bytes_received()
            try:
                frames = decoder.feed(data if layers is None else layers.open(data))
            finally:
                if layers is not None and (step := layers.output()):
                    await stream.send(step)
        # If another address has won in this pass of the event loop, its session must not be replaced.
        await anyio.lowlevel.checkpoint_if_cancelled()
        self._layers = layers
        return self._owner.check_hello_reply(self.endpoint, frames[0], layers)

    async def _receive_in_time(self, stream: ByteStream, wait: HelloWait, dial_spare: Callable[[], object]) -> bytes:
        """Receive the next bytes of the hello exchange. Raises ``TimeoutError`` once ``wait`` has ended."""
        while True:
            with anyio.move_on_after(wait.seconds_left):
                return await stream.receive()
            if not wait.extend(stream.extra(SocketAttribute.raw_socket).fileno()):
                raise TimeoutError
            if wait.take_spare():
                dial_spare()
            self._owner.call_soon(self._report_slow_hello)  # This task may have no Ctrl-C protection.

    def _report_slow_hello(self) -> None:
        if self._outbox is None and not self._lifetime.cancel_called:
            self._owner.record_failure(self, no_answer())

    async def _serve(self, stream: ByteStream, host: int, tier: int) -> None:
        channel = self._owner.channel(stream)
        self._queue = SendQueue()
        raw_socket = stream.extra(SocketAttribute.raw_socket)
        self._owner.sockets.add(raw_socket)
        try:
            async with anyio.create_task_group() as tasks:
                if self._lifetime.cancel_called:
                    return  # ``close`` was called after the hello arrived, but before this task ran.
                outbox = self._outbox = Outbox(channel, self._owner.signal())
                self._session = tasks.cancel_scope
                self._owner.start_task(tasks, self._write, outbox, tasks.cancel_scope)
                self._owner.connected(self, host, tier)
                read = partial(self._read, channel, FrameDecoder(CLIENT_FRAME_BYTES_MAX))
                try:
                    await read()
                except anyio.get_cancelled_exc_class():
                    # ``close``, ``drop`` and the writer clear ``_outbox`` before they cancel this task. The scopes do
                    # not tell the cause, because the writer's own cancellation cancels the task group too.
                    if self._outbox is outbox:
                        await self._owner.loop_is_ending(read)
                    raise
                # Notify the driver before the next await, so that it sends nothing more on the closed connection.
                self._end(outbox)
                tasks.cancel_scope.cancel()
        finally:
            self._owner.sockets.discard(raw_socket)
            self._session = None
            await anyio.aclose_forcefully(stream)

    def _end(self, outbox: Outbox) -> None:
        """Report the end of a connection to the driver, once, unless the driver itself ended it."""
        if self._outbox is outbox:
            self._outbox = None
            self._owner.disconnected(self, self._reason)

    async def _read(self, channel: Channel, decoder: FrameDecoder) -> None:
        """Pass replies to the driver until the connection fails or the host violates the protocol."""
        websocket = self._layers.websocket if isinstance(self._layers, TunnelSession) else None
        try:
            while True:
                data = await channel.receive()
                if self._outbox is None:
                    return  # The connection was ended after the data arrived, but before this task ran.
                frames = decoder.feed(data if self._layers is None else self._layers.open(data))
                if websocket is not None and websocket.has_output:
                    self.send(b"", now_us())  # Flushes the WebSocket's reply to a ping.
                if frames:
                    self._owner.received(self, [decode_reply(frame) for frame in frames])
                else:
                    self._owner.bytes_received(self)
                del data, frames  # An idle connection would keep its last reply in memory.
        except (anyio.EndOfStream, anyio.BrokenResourceError, ProtocolError) as error:
            self._reason = _describe(error)

    async def _write(self, outbox: Outbox, session: anyio.CancelScope) -> None:
        try:
            await outbox.keep_sending()
        except anyio.BrokenResourceError as error:
            self._reason = _describe(error)
            self._end(outbox)
            session.cancel()


def _describe(error: Exception) -> str:
    return "the host closed the connection" if isinstance(error, anyio.EndOfStream) else why_failed(error)
