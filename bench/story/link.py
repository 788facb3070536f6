"""A slow link that breaks: relays on loopback that share one rate, which needs no privileges."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import partial

from bench.harness.launching import LOOPBACK

BYTES_PER_SECOND = 200_000_000 // 8
DELAY_SECONDS = 0.01
"""The delay in each direction."""
OUTAGE_SECONDS = 1.0
_READ_BYTES = 64 << 10
_QUEUED_ROUND_TRIPS = 4
"""The size of a relay's queue, which is enough to fill the link. The limit makes a sender wait for a slow receiver."""


class Link:
    """Relays connections to ``ports`` until ``stack`` closes. All of them are reset after every ``break_bytes``."""

    def __init__(
        self,
        stack: ExitStack,
        ports: Iterable[int],
        break_bytes: int,
        bytes_per_second: int = BYTES_PER_SECOND,
        delay_seconds: float = DELAY_SECONDS,
    ) -> None:
        self.routes: dict[int, int] = {}
        """The port of the relay to each of ``ports``."""
        self.carried_bytes = self.breaks = 0
        self._break_bytes = break_bytes
        self._bytes_per_second, self._delay_seconds = bytes_per_second, delay_seconds
        self._queued_reads_max = 2 + int(_QUEUED_ROUND_TRIPS * 2 * delay_seconds * bytes_per_second / _READ_BYTES)
        self._idle_at = self._repaired_at = 0.0
        self._connections: set[asyncio.Task[None]] = set()
        runner = stack.enter_context(asyncio.Runner())
        for port in ports:
            server = runner.run(asyncio.start_server(partial(self._accept, port), LOOPBACK, 0))
            stack.callback(server.close)
            self.routes[port] = server.sockets[0].getsockname()[1]
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)

    def _accept(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._relay(port, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _relay(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if time.monotonic() < self._repaired_at:
            return
        with suppress(OSError), ExitStack() as stack:
            host_reader, host_writer = await asyncio.open_connection(LOOPBACK, port)
            stack.callback(host_writer.transport.abort)
            tasks = []
            for source, target in (reader, host_writer), (host_reader, writer):
                queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(self._queued_reads_max)
                tasks += [asyncio.create_task(self._send(source, queue)), asyncio.create_task(_deliver(queue, target))]
            for task in tasks:
                stack.callback(task.cancel)
            await asyncio.gather(*tasks)

    async def _send(self, reader: asyncio.StreamReader, queue: asyncio.Queue[tuple[float, bytes]]) -> None:
        while data := await reader.read(_READ_BYTES):
            self._idle_at = max(self._idle_at, time.monotonic()) + len(data) / self._bytes_per_second
            await queue.put((self._idle_at + self._delay_seconds, data))
            self.carried_bytes += len(data)
            if self.carried_bytes // self._break_bytes > self.breaks:
                self.breaks += 1
                self._repaired_at = time.monotonic() + OUTAGE_SECONDS
                for connection in self._connections:
                    connection.cancel()
        await queue.put((0.0, b""))


async def _deliver(queue: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter) -> None:
    while True:
        arrives_at, data = await queue.get()
        if not data:
            writer.write_eof()
            return
        await asyncio.sleep(arrives_at - time.monotonic())
        writer.write(data)
        await writer.drain()
