"""The listeners of a local store: its Unix socket, and its port while another process has that."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

import trio

from shardraft.errors import ErrorCode
from shardraft.platform.unix_sockets import peer_uid
from shardraft.transport.log_events import ConnectionRefused, Record
from shardraft.transport.sockets import open_listeners
from shardraft.types import Endpoint

PORT_RETRY_SECONDS: Final = 1.0


def listener_on(listening: socket.socket) -> trio.SocketListener:
    """Return a listener on a duplicate of ``listening``, which therefore stays open when the listener closes."""
    return trio.SocketListener(trio.socket.from_stdlib_socket(listening.dup()))


class OwnerListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts connections on a Unix socket from this process's account and from root, which need no TLS.

    Both can read the store's private keys anyway.
    """

    def __init__(self, listening: socket.socket, record: Record) -> None:
        self._listener = listener_on(listening)
        self._record = record

    async def accept(self) -> trio.SocketStream:
        while True:
            stream = await self._listener.accept()
            with suppress(OSError):  # macOS reports no account for a peer that has already closed.
                uid = peer_uid(stream.socket)
                if uid in (0, os.geteuid()):
                    return stream
                text = f"this store belongs to uid {os.geteuid()}: open it from that account"
                self._record(ConnectionRefused(f"uid {uid}", ErrorCode.PERMISSION_DENIED, text))
            await trio.aclose_forcefully(stream)

    async def aclose(self) -> None:
        await self._listener.aclose()


class RetryingListener(trio.abc.Listener[trio.SocketStream]):
    """Listens on ``endpoint``, a numeric address, as soon as that is possible."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._listener: trio.SocketListener | None = None

    async def accept(self) -> trio.SocketStream:
        while self._listener is None:
            try:
                (self._listener,) = await open_listeners(self._endpoint)
            except OSError:
                await trio.sleep(PORT_RETRY_SECONDS)
        return await self._listener.accept()

    async def aclose(self) -> None:
        if self._listener is not None:
            await self._listener.aclose()
