"""What differs between trio and asyncio; everything else of the asynchronous face is anyio.

After the hello, all bytes of a connection go through its ``Channel``.
A stream of anyio sends from a task, which is woken for it and again afterwards, and reads once in vain before it waits.
Under trio the socket itself is used: what it takes at once is sent by whoever has something to send, and it is read
when it is ready. Under asyncio its transport does so already.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

import anyio
from anyio.abc import ByteStream, SocketAttribute

from shardraft.platform.tcp import SOCKETS_ARE_FILES, unsent_bytes
from shardraft_router.runtime.driver import RECEIVE_BYTES, LeaseScope
from shardraft_router.runtime.lease_scopes import AsyncioLeaseScope
from shardraft_router.runtime.waiting import Awaited, Child, Waiting, elsewhere

_PIECE_BYTES: Final = 64 << 10
"""What is handed to a stream at once, which does not tell how much of it has gone."""


class Channel(Protocol):
    """One connection; one task receives, and one sends what did not go at once. Both raise as anyio's streams do."""

    async def receive(self) -> bytes: ...

    def send_at_once(self, data: bytes) -> bytes:
        """Send without waiting; what is left."""
        ...

    async def send(self, data: bytes) -> None: ...

    def unsent_bytes(self) -> int:
        """How much of all that was to be sent has not reached the other machine."""
        ...


class StreamChannel:
    """A stream of asyncio's. It buffers nothing between two sends, so what goes at once may go past it."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._socket: socket.socket = stream.extra(SocketAttribute.raw_socket)
        self._waiting = 0
        # Other loops may go on naming a descriptor that they have closed, and that another file has by now.
        self._may_write = SOCKETS_ARE_FILES and isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop)

    async def receive(self) -> bytes:
        return await self._stream.receive(RECEIVE_BYTES)

    def send_at_once(self, data: bytes) -> bytes:
        try:
            return data[os.write(self._socket.fileno(), data) :] if self._may_write else data
        except OSError:
            return data  # It takes nothing, or is broken: the sending task finds out which.

    async def send(self, data: bytes) -> None:
        self._waiting = len(data)
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            await self._stream.send(piece)
            self._waiting -= len(piece)

    def unsent_bytes(self) -> int:
        return self._waiting + unsent_bytes(self._socket.fileno())


class SocketChannel:
    """The socket of ``stream``, which does not block."""

    def __init__(self, stream: ByteStream, wait_readable: Any, wait_writable: Any) -> None:
        self._socket: socket.socket = stream.extra(SocketAttribute.raw_socket)
        self._wait_readable = wait_readable
        self._wait_writable = wait_writable
        self._waiting = 0
        # Bytes of that size, made for each receive and cut to what came, would be mapped and unmapped each time.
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
            return data  # It takes nothing, or is broken: the sending task finds out which.
        return data[sent:] if sent < len(data) else b""

    async def send(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            self._waiting = len(rest)
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                await self._wait_writable(self._socket)
            except OSError as error:
                raise anyio.BrokenResourceError from error
        self._waiting = 0

    def unsent_bytes(self) -> int:
        return self._waiting + unsent_bytes(self._socket.fileno())


class EventLoop(Waiting, Protocol):
    """A Ctrl-C that meets a spawned task, or one of its ``guarded`` children, is raised in the main task instead."""

    def spawn(self, main: Callable[[], Awaitable[None]]) -> None:
        """Run ``main``, which raises nothing but cancellation and Ctrl-C, in a task that belongs to no task group."""
        ...

    def guarded(self, child: Child) -> Child:
        """``child`` as a task to start from ``main``: as a rule no Ctrl-C is raised in it."""
        ...

    def interrupt(self) -> None:
        """Pass a Ctrl-C on that met a task which is not guarded."""
        ...

    def channel(self, stream: ByteStream) -> Channel:
        """The cheapest way to send and receive on a connection."""
        ...

    def lease_scope(self) -> LeaseScope: ...

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run ``callback`` in this loop, from any thread. Raises RuntimeError if the loop is closed."""
        ...


class AsyncioWaiting:
    """The ``Waiting`` contract on futures of one event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None

    def check_caller(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise elsewhere("thread") from None
        if loop is not self._loop:
            raise elsewhere("event loop")

    async def wait(self, call: Awaited, abandon: Callable[[Any], object]) -> None:
        future = call.waiter = self._loop.create_future()
        try:
            await future
        except asyncio.CancelledError:
            if call.waiter is not None:  # Else it was woken, and cancelled before it could run.
                call.waiter = None
                abandon(call)
            raise

    def wake(self, call: Awaited) -> None:
        future = call.waiter
        if future is not None:
            call.waiter = None
            if not future.done():
                future.set_result(None)

    def spawn(self, main: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            await main()

        # The loop keeps only a weak reference to a task.
        self._task = self._loop.create_task(run(), name="shardraft_router")

    def guarded(self, child: Child) -> Child:
        return child  # Under asyncio.run no Ctrl-C is raised in any task: it cancels the main one.

    def interrupt(self) -> None:
        raise KeyboardInterrupt  # The loop passes it on to whoever runs it.

    def channel(self, stream: ByteStream) -> Channel:
        return StreamChannel(stream)

    def lease_scope(self) -> LeaseScope:
        return AsyncioLeaseScope()

    def call_soon(self, callback: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(callback)


def _is_trio_running() -> bool:
    """Works with any version of trio, since an asyncio program may have imported an old one."""
    trio = sys.modules.get("trio")
    if trio is None:
        return False
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


class _NoEventLoopError(RuntimeError, AttributeError):
    """A global router's properties raise this. ``unittest.mock`` and ``inspect`` tolerate only ``AttributeError``."""


def current_loop() -> object:
    """An object that identifies the running event loop."""
    if _is_trio_running():
        return sys.modules["trio"].lowlevel.current_trio_token()
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise _NoEventLoopError(
            "this call needs a running event loop: make it in an async function, or use shardraft_router.blocking"
        ) from None


def waiting_here() -> EventLoop:
    """The form for the event loop that is running; RuntimeError when none is."""
    if _is_trio_running():
        from shardraft_router.runtime.waiting_trio import TrioWaiting

        return TrioWaiting()
    return AsyncioWaiting()
