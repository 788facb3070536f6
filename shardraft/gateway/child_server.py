"""The server in each process of ``gateway --processes``. Its connections come from ``server.processes.shared_port``."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence

from shardraft.gateway.app import Gateway
from shardraft.gateway.metrics import publish_counters
from shardraft.gateway.serving import ACCEPTED_AT_ONCE, GatewayServer


class ChildServer(GatewayServer):
    """Serves the connections that arrive on ``channel``, which takes the place of a listener."""

    def __init__(self, gateway: Gateway, channel: socket.socket, on_ready: Callable[[], None]) -> None:
        super().__init__(gateway)
        self._channel = channel
        self._on_ready = on_ready

    def run(self, sockets: Sequence[socket.socket] = ()) -> None:
        super().run([self._channel])

    def _prepare(self, listeners: Sequence[socket.socket]) -> None:
        self._channel.setblocking(False)
        self._on_ready()

    def _accept(self, listener: socket.socket, count_max: int = ACCEPTED_AT_ONCE) -> None:
        for _ in range(count_max):
            try:
                data, descriptors, _, _ = socket.recv_fds(listener, 1, 1)
            except OSError:
                return
            if not data:  # The supervisor has exited, which also stops this process.
                self._stop_listening(listener)
                return
            for descriptor in descriptors:  # There is none at the limit on open files.
                accepted = socket.socket(fileno=descriptor)
                try:
                    self._set_tcp_options(accepted)
                    self._adopt(accepted, accepted.getpeername()[:2])
                except OSError:  # The caller has already disconnected.
                    accepted.close()

    def _poll(self) -> None:
        publish_counters(self._gateway.usage.table, self._gateway.router, self._gateway.policy.credentials)
        super()._poll()
