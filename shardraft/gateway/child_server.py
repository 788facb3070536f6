"""The server in each process of ``gateway --processes``. Its connections come from ``server.processes.shared_port``."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any

from shardraft.gateway.app import Gateway
from shardraft.gateway.metrics import publish_counters
from shardraft.gateway.serving import ACCEPTED_AT_ONCE, TICKS_PER_POLL, GatewayServer


class ChildServer(GatewayServer):
    """Serves the connections that arrive on ``channel``. Start it with ``run([])``."""

    def __init__(self, gateway: Gateway, channel: socket.socket, on_ready: Callable[[], None]) -> None:
        super().__init__(gateway)
        self._channel = channel
        self._on_ready = on_ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self._channel.setblocking(False)
        asyncio.get_running_loop().add_reader(self._channel.fileno(), self._receive_connections)
        self._on_ready()

    def _receive_connections(self) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                data, descriptors, _, _ = socket.recv_fds(self._channel, 1, 1)
            except BlockingIOError:
                return
            if not data:  # The supervisor has exited, which also stops this process.
                self._stop_receiving()
                return
            for descriptor in descriptors:  # There is none at the limit on open files.
                task = asyncio.create_task(self._adopt(socket.socket(fileno=descriptor)))
                task.add_done_callback(self.server_state.tasks.discard)
                self.server_state.tasks.add(task)

    async def _adopt(self, connection: socket.socket) -> None:
        protocol: Any = self.config.http_protocol_class
        try:
            connection.setblocking(False)
            self._set_tcp_options(connection)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: protocol(config=self.config, server_state=self.server_state, app_state=self.lifespan.state),
                connection,
            )
        except OSError:  # The caller has already disconnected.
            connection.close()

    def _stop_receiving(self) -> None:
        asyncio.get_running_loop().remove_reader(self._channel.fileno())

    async def on_tick(self, counter: int) -> bool:
        if not counter % TICKS_PER_POLL:
            publish_counters(self._gateway.usage.table, self._gateway.router, self._gateway.policy.credentials)
        return await super().on_tick(counter)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._stop_receiving()
        await super().shutdown(sockets)
