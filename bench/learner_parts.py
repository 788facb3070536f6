"""Compares a learner with four parts and an undivided learner, which follow the same bulk puts at the same time.

    python -m bench.learner_parts

Each learner reaches its parent through a relay that counts the bytes. A round ends when both have applied everything.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import sys
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path

from bench.harness.launching import LOOPBACK, Processes, free_ports
from bench.harness.process import cpu_seconds
from shardraft import __version__, build
from shardraft.testing import cluster
from shardraft.types import Endpoint
from shardraft_router import Router, open_router

PARTS = 4
SHARDS = 12
WRITERS = 4
KEYS_PER_CALL = 2_000
VALUE_BYTES = 256
WAIT_SECONDS_MAX = 60


class Relay:
    """Forwards connections to ``parent``, and counts the bytes that it sends."""

    def __init__(self, parent: Endpoint) -> None:
        self._parent = parent
        self.sent_bytes = 0

    async def serve(self, from_child: asyncio.StreamReader, to_child: asyncio.StreamWriter) -> None:
        from_parent, to_parent = await asyncio.open_connection(self._parent.host, self._parent.port)
        await asyncio.gather(self._copy(from_child, to_parent, False), self._copy(from_parent, to_child, True))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_counted: bool) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                self.sent_bytes += len(data) if is_counted else 0
                writer.write(data)
                await writer.drain()


def consecutive_ports(count: int) -> int:
    """Return the first of ``count`` consecutive unused ports."""
    while True:
        (first,) = free_ports(1)
        with suppress(OSError), ExitStack() as probes:
            for port in range(first, first + count):
                probes.enter_context(socket.create_server((LOOPBACK, port)))
            return first


def start_learner(learners: Processes, host: int, parts: int, port: int, parent_port: int) -> None:
    # A learner that took its busy relay for a silent parent would bypass it.
    config = learners.directory / f"{host}.toml"
    config.write_text("[limits]\nsilence_ms_max = 30000\nparent_hedge_ms = 30000\nparent_lacks_ms_max = 30000\n")
    command = [sys.executable, "-m", "shardraft", "learner", f"--id={host}", f"--data-dir={host}", f"--config={config}"]
    command += [f"--listen={LOOPBACK}:{port}", f"--parent={LOOPBACK}:{parent_port}"]
    for number in range(1, parts + 1):
        learners.start(f"{host}-{number}", [*command, f"--part={number}/{parts}"])


async def wait_until_current(router: Router, learners: Processes) -> None:
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while [each.lag_entries for each in (await router.admin.view()).learners] != [0] * (1 + PARTS):
            learners.check()
            await asyncio.sleep(0.5)


async def write(router: Router, seconds: float) -> int:
    """Put new random keys for ``seconds``, and return their number."""
    end, count = time.monotonic() + seconds, 0
    while time.monotonic() < end:
        await router.put_many({os.urandom(16): os.urandom(VALUE_BYTES) for _ in range(KEYS_PER_CALL)})
        count += KEYS_PER_CALL
    return count


async def measure(router: Router, learners: Processes, relays: list[Relay], seconds: float) -> None:
    """Print one round: the capacity and the traffic of the parts, relative to the undivided learner."""
    before = [cpu_seconds(pid) for pid in learners.pids]
    for relay in relays:
        relay.sent_bytes = 0
    puts = sum(await asyncio.gather(*[write(router, seconds) for _ in range(WRITERS)]))
    await wait_until_current(router, learners)
    whole, *parts = [cpu_seconds(pid) - used for pid, used in zip(learners.pids, before, strict=True)]
    whole_bytes, parts_bytes = [relay.sent_bytes / puts for relay in relays]
    if min(whole_bytes, parts_bytes) < VALUE_BYTES:
        raise SystemExit("a learner received less than was written, so it has bypassed its relay: run this again")
    print(
        f"{puts:,} puts; per CPU second: undivided {puts / whole:,.0f}, busiest part {puts / max(parts):,.0f} "
        f"({whole / max(parts):.2f} times); bytes per put: undivided {whole_bytes:.0f}, all parts {parts_bytes:.0f} "
        f"({parts_bytes / whole_bytes:.2f} times)"
    )


async def main(rounds: int, seconds: float) -> None:
    print(f"shardraft {__version__} ({build()}), 3 hosts, {SHARDS} shards, synced puts of {VALUE_BYTES} bytes")
    async with cluster(shards=SHARDS) as running, AsyncExitStack() as stack:
        router = await stack.enter_async_context(open_router(running.endpoints, timeout_seconds=WAIT_SECONDS_MAX))
        learners = Processes(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.push_async_callback(asyncio.to_thread, learners.stop)
        relays, port = [Relay(Endpoint.of(running.endpoints[0])) for _ in range(2)], consecutive_ports(1 + PARTS)
        for number, parts in enumerate((1, PARTS)):
            server = await asyncio.start_server(relays[number].serve, LOOPBACK, 0)
            stack.callback(server.close)
            start_learner(learners, 101 + number, parts, port + number, server.sockets[0].getsockname()[1])
        await wait_until_current(router, learners)
        for _ in range(rounds):
            await measure(router, learners, relays, seconds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each round's puts")
    asyncio.run(main(**vars(parser.parse_args())))
