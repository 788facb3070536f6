"""Sends requests from this host to voter hosts as a client, on connections that stay open between requests."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import attrs
import trio

from shardraft.errors import ProtocolError
from shardraft.placement.coordinator import REPLY_MS_MAX
from shardraft.requests import ClientReply, ClientRequest
from shardraft.server.options import ServerOptions
from shardraft.shards.shard_map import ShardMap
from shardraft.transport.budget import outbound_socket
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.transport.remote import Remote
from shardraft.types import Endpoint, HostId, is_endpoint
from shardraft.wire.client import decode_reply, encode_request
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, Role


def reply_in(frame: bytes) -> ClientReply | None:
    try:
        return decode_reply(frame) if frame else None
    except ProtocolError:
        return None


class _Channel:
    """One client connection to ``host``. ``run`` reads it continuously, so that a close is noticed at once."""

    def __init__(self, host: HostId, endpoint: str, hello: Hello) -> None:
        self.endpoint = endpoint
        self.hello = hello
        self.used_at = trio.current_time()
        self.connection: Connection | None = None
        """Set once the right host has accepted the hello."""
        self._host = host
        self._scope = trio.CancelScope()
        self._changed = trio.lowlevel.ParkingLot()
        self._frames: list[bytes] = []
        self._awaited = 0

    @property
    def is_closed(self) -> bool:
        return self._scope.cancel_called or (self.connection is not None and self.connection.is_closing)

    def close(self) -> None:
        self._scope.cancel()
        self._changed.unpark_all()

    async def run(self, remote: Remote) -> None:
        self._scope.deadline = trio.current_time() + remote.timing.handshake_timeout_ms / 1000
        with self._scope, suppress(ProtocolError, OSError, trio.TooSlowError):
            addresses = await remote.addresses()
            address = addresses[0]
            if len(addresses) > 1:
                address, _ = await remote.ask_any(addresses, HELLO_BYTES_MAX, self._is_expected_host, bool)
            with outbound_socket():
                connection = await remote.open(address, remote.limits.frame_bytes_max)
                await connection.run(self._receive)
        self.close()

    async def _is_expected_host(self, connection: Connection) -> bool:
        reply = await shake_hands_as_client(connection, self.hello)
        return reply.host == self._host and not reply.tier  # The learners' shared certificate is valid for any id.

    async def _receive(self, connection: Connection) -> None:
        if not await self._is_expected_host(connection):
            return  # Another host has taken over the address.
        connection.probe_while_idle()
        self.connection, self._scope.deadline = connection, math.inf
        self._changed.unpark_all()
        while (frames := await connection.receive_frames()) and len(frames) <= self._awaited:
            self._awaited -= len(frames)
            self._frames += map(bytes, frames)
            self._changed.unpark_all()

    async def exchange(self, requests: Sequence[ClientRequest], deadline: float) -> list[bytes]:
        """Send ``requests`` together, and return the frames that arrive before ``deadline``, in any order."""
        self.used_at = trio.current_time()
        with trio.move_on_at(deadline):
            # A slow handshake continues after the deadline, or a distant host would never be reached.
            while self.connection is None and not self.is_closed:
                await self._changed.park()
            if self.connection is not None:
                self._awaited = len(requests)
                self.connection.send(b"".join(map(encode_request, requests)))
            while self._awaited and not self.is_closed:
                await self._changed.park()
        if self._awaited and self.connection is not None:
            # A late reply must not be taken for that of the next request.
            self.connection.reset("the host has not replied in time")
            self.close()
        frames, self._frames = self._frames, []
        return frames


class HostClient:
    """Keeps at most one connection to each host, as a task of ``nursery``. Calls of ``ask_all`` must not overlap."""

    def __init__(self, options: ServerOptions, founding_id: Callable[[], bytes], nursery: trio.Nursery) -> None:
        self._options = options
        self._founding_id = founding_id
        self._nursery = nursery
        self._channels: dict[HostId, _Channel] = {}

    def poll(self, idle_seconds_max: float) -> None:
        """Close the connections that were not used for ``idle_seconds_max``, or whose certificates are outdated."""
        for host, channel in list(self._channels.items()):
            if trio.current_time() - channel.used_at > idle_seconds_max:
                self._channels.pop(host).close()
            elif channel.connection is not None and not channel.is_closed:
                channel.connection.end_if_outdated()

    async def ask_all(self, shard_map: ShardMap, requests: Sequence[tuple[HostId, ClientRequest]]) -> list[bytes]:
        """Send the requests concurrently, and return the reply frame for each, or b"" if none arrived in time."""
        deadline = trio.current_time() + REPLY_MS_MAX / 1000
        by_host: dict[HostId, list[ClientRequest]] = {}
        for request_id, (host, request) in enumerate(requests, 1):
            by_host.setdefault(host, []).append(attrs.evolve(request, request_id=request_id))
        frames: dict[int, bytes] = {}

        async def ask(channel: _Channel, batch: list[ClientRequest]) -> None:
            for frame in await channel.exchange(batch, deadline):
                if len(batch) == 1:  # A host report is too large to decode on the main loop.
                    frames[batch[0].request_id] = frame
                elif (reply := reply_in(frame)) is not None:
                    frames[reply.request_id] = frame

        async with trio.open_nursery() as nursery:
            for host, batch in by_host.items():
                address = shard_map.host_by_id(host)
                if address is not None and is_endpoint(address.endpoint):
                    nursery.start_soon(ask, self._channel(host, address.endpoint, shard_map.cluster_id), batch)
        return [frames.get(request_id, b"") for request_id in range(1, len(requests) + 1)]

    def _channel(self, host: HostId, endpoint: str, cluster_id: bytes) -> _Channel:
        hello = Hello(role=Role.CLIENT, host=self._options.host, cluster_id=cluster_id, founding_id=self._founding_id())
        channel = self._channels.get(host)
        if channel is not None and (channel.endpoint, channel.hello) != (endpoint, hello):
            channel.close()
        if channel is None or channel.is_closed:
            channel = self._channels[host] = _Channel(host, endpoint, hello)
            self._nursery.start_soon(channel.run, self._remote(host, endpoint))
        return channel

    def _remote(self, host: HostId, endpoint: str) -> Remote:
        options = self._options
        remote = partial(Remote, limits=options.config.limits, timing=options.config.transport, via=None, connect=None)
        if host != options.host:
            return remote(Endpoint.of(endpoint), credentials=options.dialing, via=options.via)
        if options.local is not None and (unix := options.local.unix) is not None:
            # A local store may lack its port, and a copy of the store may be listening there.
            return remote(options.listen, credentials=None, connect=lambda _: trio.open_unix_socket(unix.getsockname()))
        # A host may be unable to reach its own advertised address, so it connects to its listen address.
        return remote(options.listen, credentials=options.dialing)
