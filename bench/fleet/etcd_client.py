"""One program of etcd's fleet. It pings every 10 s and requires a leader, so that it notices a dead server."""

from __future__ import annotations

import asyncio
import os
import random
from typing import Any, Final

import grpc

from bench.fleet.clients import PREFIX, TTL_SECONDS, OnValue
from bench.systems import etcd_messages as messages

_PREFIX_END: Final = PREFIX[:-1] + bytes([PREFIX[-1] + 1])
_CALL: Final[dict[str, Any]] = {"metadata": [("hasleader", "true")], "wait_for_ready": True}
_OPTIONS: Final = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class EtcdClient:
    def __init__(self, endpoints: list[str], certificates: str) -> None:
        assert not certificates, "etcd is measured without TLS"
        self._channel = grpc.aio.insecure_channel(random.choice(endpoints), _OPTIONS)

    async def _call(self, method: str, request: bytes) -> bytes:
        reply: bytes = await self._channel.unary_unary(method)(request, **_CALL)
        return reply

    async def put(self, key: bytes, value: bytes) -> None:
        await self._call(messages.PUT, messages.put_request(key, value))

    async def watch(self, started: asyncio.Event, on_value: OnValue) -> None:
        stream = self._channel.stream_stream(messages.WATCH)(**_CALL)
        await stream.write(messages.watch_request(PREFIX, _PREFIX_END))
        async for reply in stream:
            started.set()
            for value in messages.read_watched_values(reply):
                on_value(value)
        raise ConnectionError("etcd has ended a watch")

    async def replica(self, started: asyncio.Event, on_value: OnValue) -> None:
        """Do what a copy in memory needs. It has no age bound, which etcd does not offer."""
        await self._call(messages.RANGE, messages.bounded_request(PREFIX, _PREFIX_END, 0))
        await self.watch(started, on_value)

    async def register(self, started: asyncio.Event, on_value: OnValue) -> None:
        lease = messages.read_lease(await self._call(messages.LEASE_GRANT, messages.lease_request(TTL_SECONDS)))
        await self._call(messages.PUT, messages.leased_put_request(b"services/" + os.urandom(8), b"up", lease))
        started.set()
        stream = self._channel.stream_stream(messages.LEASE_KEEP_ALIVE)(**_CALL)
        while True:
            await asyncio.sleep(TTL_SECONDS / 3)
            await stream.write(messages.keep_alive_request(lease))
            await stream.read()
