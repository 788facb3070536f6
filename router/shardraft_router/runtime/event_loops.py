"""The differences between trio and asyncio. The rest of the async client uses anyio.

After the hello, all bytes of a connection go through its ``Channel``, which is cheaper than an anyio stream. A stream
needs a task for sending, which is woken before and after each send, and it tries a read that usually fails before it
waits. Under trio the channel uses the socket directly: the caller sends whatever the socket accepts immediately, and
the socket is read only when it is readable. Under asyncio, the transport already works that way.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Final, Protocol

import anyio
from anyio.abc import ByteStream, SocketAttribute, TaskGroup

from shardraft.platform.tcp import SOCKETS_ARE_FILES, unsent_bytes
from shardraft_router.runtime.driver import RECEIVE_BYTES, LeaseScope
from shardraft_router.runtime.lease_scopes import AsyncioLeaseScope
from shardraft_router.runtime.loop_closing import TASK_OWNER, call_before_close, run_callbacks_of
from shardraft_router.runtime.waiting import Awaited, Child, Signal, Waiting, wrong_caller_error

_PIECE_BYTES: Final = 64 << 10
"""The most bytes that are passed to a stream in one send.

A stream does not report the progress of a send, so large data is sent in pieces to track ``unsent_bytes``.
"""


class Channel(Protocol):
    """The byte stream of one connection.

    One task calls ``receive``, and another calls ``send`` with the data that ``send_at_once`` left over. Both methods
    raise the same errors as anyio's streams.
    """

    async def receive(self) -> bytes: ...

    def send_at_once(self, data: bytes) -> bytes:
        """Send as much of ``data`` as possible without waiting, and return the unsent rest."""
        ...

    async def send(self, data: bytes) -> None: ...

    def unsent_bytes(self) -> int:
        """Return the number of bytes that were passed to this channel and have not reached the peer."""
        ...


class StreamChannel:
    """A channel on an asyncio stream. The stream buffers nothing between sends, so ``send_at_once`` may bypass it."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._socket: socket.socket = stream.extra(SocketAttribute.raw_socket)
        self._waiting = 0
        # Only asyncio's selector loop needs no check before a direct write. Other event loops may still report a
        # descriptor that they have closed, and that another file has reused.
        self._may_write = SOCKETS_ARE_FILES and isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop)
        self._inode = self._current_inode()

    def _current_inode(self) -> int | None:
        """Return the socket's inode number, or None if it is unknown. Some systems report 0 for every socket."""
        try:
            return (os.fstat(self._socket.fileno()).st_ino or None) if SOCKETS_ARE_FILES else None
        except OSError:
            return None

    async def receive(self) -> bytes:
        return await self._stream.receive(RECEIVE_BYTES)

    def send_at_once(self, data: bytes) -> bytes:
        try:
            if self._may_write or (self._inode is not None and self._current_inode() == self._inode):
                return data[os.write(self._socket.fileno(), data) :]
            return data
        except OSError:
            return data  # The socket is full or broken. The writer task will find out which.

    async def send(self, data: bytes) -> None:
        self._waiting = len(data)
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            await self._stream.send(piece)
            self._waiting -= len(piece)

    def unsent_bytes(self) -> int:
        return self._waiting + unsent_bytes(self._socket.fileno())


class SocketChannel:
    """A channel that uses the non-blocking socket of ``stream`` directly."""

    def __init__(self, stream: ByteStream, wait_readable: Any, wait_writable: Any) -> None:
        self._socket: socket.socket = stream.extra(SocketAttribute.raw_socket)
        self._wait_readable = wait_readable
        self._wait_writable = wait_writable
        self._waiting = 0
        # Reused, because allocating a buffer of this size for each receive would map and unmap memory each time.
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))

    async def receive(self) -> bytes:
        while True:
            await self._wait_readable(self._socket)
            try:
                size = self._socket.recv_into(self._buffer)
            except BlockingIOError:
                continue
            except OSError as error:
                raise anyio.BrokenResourceError from error
            if not size:
                raise anyio.EndOfStream
            return bytes(self._buffer[:size])

    def send_at_once(self, data: bytes) -> bytes:
        try:
            sent = self._socket.send(data)
        except OSError:
            return data  # The socket is full or broken. The writer task will find out which.
        return data[sent:] if sent < len(data) else b""

    async def send(self, data: bytes) -> None:
        unsent = memoryview(data)
        while unsent:
            self._waiting = len(unsent)
            try:
                unsent = unsent[self._socket.send(unsent) :]
            except BlockingIOError:
                await self._wait_writable(self._socket)
            except OSError as error:
                raise anyio.BrokenResourceError from error
        self._waiting = 0

    def unsent_bytes(self) -> int:
        return self._waiting + unsent_bytes(self._socket.fileno())


# After a second import, ``Waiting`` may be from an earlier copy of ``typing``, and cannot be combined with this
# ``Protocol`` at run time (compiling/reimports.py).
if TYPE_CHECKING:

    class EventLoop(Waiting, Protocol):
        """The operations that ``AsyncDriver`` needs from trio or asyncio.

        A Ctrl-C that interrupts a spawned task, or one of its ``guarded`` children, is raised in the main task instead.
        """

        def spawn(self, main: Callable[[], Awaitable[None]], before_close: Callable[[], object]) -> None:
            """Run ``main``, which raises nothing but cancellation and Ctrl-C, in a task that belongs to no task group.

            ``before_close`` is called if the program closes the loop without ending that task.
            """
            ...

        def start_soon(self, tasks: TaskGroup, child: Child) -> None:
            """Start ``child`` as a descendant of the spawned task, although the caller may be another task."""
            ...

        def cancel(self) -> None:
            """Cancel the spawned task, and end it now if the loop may not run again. No task may call this."""
            ...

        def guarded(self, child: Child) -> Child:
            """Wrap ``child``, a task function that ``main`` starts, so that Ctrl-C is normally not raised in it."""
            ...

        def interrupt(self) -> None:
            """Forward a Ctrl-C that was raised in an unguarded task to the main task."""
            ...

        def channel(self, stream: ByteStream) -> Channel:
            """Return the fastest ``Channel`` that this event loop supports for ``stream``."""
            ...

        async def wait_at_most(self, signal: Signal, seconds: float) -> None:
            """Wait until ``signal`` is set or ``seconds`` have passed."""
            ...

        def checkpoint(self) -> Awaitable[None]:
            """Let the other tasks run once."""
            ...

        def awaited(self) -> list[Awaited]:
            """Return the calls and signals that tasks are waiting for."""
            ...

        def lease_scope(self) -> LeaseScope: ...

        def is_running(self) -> bool:
            """Returns False if the loop is stopped or closed although the spawned task has not ended."""
            ...

        def is_stopped_here(self) -> bool:
            """Returns whether the loop is stopped, and belongs to the calling thread, which runs no other loop."""
            ...

        def call_soon(self, callback: Callable[[], object]) -> None:
            """Run ``callback`` in this loop, from any thread. Raises RuntimeError if the loop is closed."""
            ...


class AsyncioWaiting:
    """The ``Waiting`` contract on futures of one event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._awaited: set[Awaited] = set()
        self._thread = threading.get_ident()

    def check_caller(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise wrong_caller_error("thread") from None
        if loop is not self._loop:
            raise wrong_caller_error("event loop")

    async def wait(self, call: Awaited, abandon: Callable[[Any], object]) -> None:
        future = call.waiter = self._loop.create_future()
        self._awaited.add(call)
        try:
            await future
        except asyncio.CancelledError:
            if call.waiter is not None:  # Otherwise the task was woken, and cancelled before it could run.
                call.waiter = None
                abandon(call)
            raise
        finally:
            self._awaited.discard(call)

    async def wait_at_most(self, signal: Signal, seconds: float) -> None:
        # A timeout scope would cancel the task, which costs several times as much.
        timer = self._loop.call_later(seconds, signal.set)
        try:
            await signal.wait()
        finally:
            timer.cancel()

    def checkpoint(self) -> Awaitable[None]:
        return asyncio.sleep(0)

    def awaited(self) -> list[Awaited]:
        return [call for call in self._awaited if call.waiter is not None]

    def wake(self, call: Awaited) -> None:
        future = call.waiter
        if future is not None:
            call.waiter = None
            if not future.done():
                future.set_result(None)

    def spawn(self, main: Callable[[], Awaitable[None]], before_close: Callable[[], object]) -> None:
        async def run() -> None:
            await main()

        context = self._own_context()
        # The loop keeps only a weak reference to a task.
        self._task = context.run(self._loop.create_task, run(), name="shardraft_router")
        context.run(call_before_close, self._task, before_close)

    def start_soon(self, tasks: TaskGroup, child: Child) -> None:
        self._own_context().run(tasks.start_soon, child)

    def _own_context(self) -> Context:
        context = copy_context()
        context.run(TASK_OWNER.set, self)
        return context

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            run_callbacks_of(self, self._loop)

    def is_stopped_here(self) -> bool:
        is_idle = asyncio._get_running_loop() is None and not _is_trio_running()
        return is_idle and self._thread == threading.get_ident() and not self._loop.is_running()

    def is_running(self) -> bool:
        return self._loop.is_running()

    def guarded(self, child: Child) -> Child:
        return child  # asyncio.run handles Ctrl-C by cancelling the main task, and raises it in no task.

    def interrupt(self) -> None:
        raise KeyboardInterrupt  # The event loop propagates this to the code that runs the loop.

    def channel(self, stream: ByteStream) -> Channel:
        return StreamChannel(stream)

    def lease_scope(self) -> LeaseScope:
        return AsyncioLeaseScope()

    def call_soon(self, callback: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(callback)


def _is_trio_running() -> bool:
    """Returns whether the caller runs in a trio task.

    This must work with any version of trio, because an asyncio program may have imported an old version.
    """
    trio = sys.modules.get("trio")
    if trio is None:
        return False
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


class _NoEventLoopError(RuntimeError, AttributeError):
    """Raised when a global router is used outside an event loop.

    It is also an ``AttributeError``, because ``unittest.mock`` and ``inspect`` tolerate no other error from a property.
    """


def current_loop() -> object:
    """Return an object that identifies the running event loop."""
    if _is_trio_running():
        return sys.modules["trio"].lowlevel.current_trio_token()
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise _NoEventLoopError(
            "this call needs a running event loop: make it in an async function, or use shardraft_router.blocking"
        ) from None


def new_loop_adapter() -> EventLoop:
    """Return the ``EventLoop`` implementation for the running loop. Raises ``RuntimeError`` if none is running."""
    if _is_trio_running():
        from shardraft_router.runtime.waiting_trio import TrioWaiting

        return TrioWaiting()
    return AsyncioWaiting()
