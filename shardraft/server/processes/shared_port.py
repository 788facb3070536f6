"""Serves one port from several processes: the supervisor accepts connections, and passes them to its children in turn.

A few long-lived connections, as from a proxy, would spread unevenly with SO_REUSEPORT or a shared listening socket.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from shardraft.server.processes.service import Service
from shardraft.server.processes.supervisor import Child, ChildCommand
from shardraft.server.telemetry import Telemetry

QUEUE_BYTES_MAX: Final = 16 << 10
"""The send buffer of a child's channel. It holds about 40 connections; a child that hangs receives no more."""
_RETRY_SECONDS: Final = 0.005


class SharedPortService(Service):
    """Runs ``processes`` children, each with a Unix socket (its *channel*) on which it receives connections.

    ``command_of`` takes a child's index and the descriptor of its channel. ``on_exit`` takes the index of a child that
    has exited. A channel outlives its child, so the replacement serves the connections that were still queued.

    After a stop signal, the port stays open for ``drain_seconds``. The children must drain for a little longer.
    """

    def __init__(
        self,
        listener: socket.socket,
        processes: int,
        command_of: Callable[[int, int], ChildCommand],
        telemetry: Telemetry,
        *,
        inherited: Sequence[int],
        on_exit: Callable[[int], None],
    ) -> None:
        self._channels = [socket.socketpair() for _ in range(processes)]
        descriptors = [theirs.fileno() for _, theirs in self._channels]
        commands = [command_of(index, descriptor) for index, descriptor in enumerate(descriptors)]
        super().__init__(commands, telemetry, inherited=[*inherited, *descriptors])
        self._listener = listener
        listener.setblocking(False)
        self._on_exit = on_exit
        self.drain_seconds = 0.0
        self.skips_drain: Callable[[], bool] = bool
        self._port_closed = trio.Event()
        self._turns = deque(zip(self.children.values(), (ours for ours, _ in self._channels), strict=True))
        for _, channel in self._turns:
            channel.setblocking(False)
            channel.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, QUEUE_BYTES_MAX)

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(super().run)
                await self._accept_until_stop()
        finally:
            for ours, theirs in self._channels:
                ours.close()
                theirs.close()

    async def _accept_until_stop(self) -> None:
        with self._listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._accept_connections)
                await self._finished.wait()
                began = trio.current_time()
                while trio.current_time() < began + self.drain_seconds and not self.skips_drain():
                    await trio.sleep(_RETRY_SECONDS)
                nursery.cancel_scope.cancel()
            self._pass_on_queued()
        self._port_closed.set()

    def _pass_on_queued(self) -> None:
        """Pass on the connections that closing the listener would reset, as far as the channels have room."""
        with suppress(OSError):
            for _ in range(socket.SOMAXCONN):
                with self._listener.accept()[0] as connection:
                    self._pass_on(connection)

    async def stop(self, grace_seconds: float = 0.0) -> bool:
        if not self.drain_seconds:
            await self._port_closed.wait()  # A child that has stopped would not serve the last connections.
        return await super().stop(grace_seconds + self.drain_seconds)

    async def _run_once(self, child: Child) -> int:
        code = await super()._run_once(child)
        self._on_exit(list(self.children).index(child.name))
        return code

    async def _accept_connections(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._listener)
            try:
                connection, _ = self._listener.accept()
            except OSError:  # The caller has disconnected, or the system has no descriptor or memory left.
                await trio.sleep(_RETRY_SECONDS)
                continue
            with connection:
                while not self._pass_on(connection):
                    await trio.sleep(_RETRY_SECONDS)

    def _pass_on(self, connection: socket.socket) -> bool:
        """Send ``connection`` to the next child that can take it. Returns whether there was one."""
        for _ in range(len(self._turns)):
            child, channel = self._turns[0]
            self._turns.rotate(-1)
            # A first start counts as ready, or the fastest child would get all callers that wait after a restart.
            if child in self._ready or child not in self._restarted:
                try:
                    socket.send_fds(channel, [b"c"], [connection.fileno()])
                except OSError:  # The channel is full.
                    continue
                return True
        return False
