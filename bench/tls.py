"""``python -m bench.tls``: throughput with and without TLS, then a burst of 500 simultaneous connections."""

from __future__ import annotations

import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness.plan import WORKERS
from bench.harness.rows import CONTENTION_MIXES, Kind, Row
from bench.harness.saved import Cell, Figure, save_table
from bench.harness.spread import spread
from bench.harness.workers import run_all, start_workers
from bench.systems.shardraft import ShardraftWorker
from shardraft import testing
from shardraft.requests import StatusReply
from shardraft.tls.credentials import Credentials
from shardraft.types import Endpoint
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, Role, decode_hello_reply, encode_hello
from shardraft_router import Router, open_router
from shardraft_router.runtime.driver import RETRY_SECONDS_MAX, RETRY_SECONDS_MIN
from shardraft_router.runtime.hello_wait import CONNECT_SECONDS_MAX

IN_FLIGHT: Final = 64
ROUNDS: Final = 7
ROUND_SECONDS: Final = 1.5
WORKER_ROUNDS: Final = 31
WORKER_ROUND_NS: Final = 300_000_000
"""Many short rounds, because a machine's speed changes within seconds."""
CLIENTS: Final = 500
ATTEMPTS_MAX: Final = 15


async def put_rate(router: Router) -> float:
    began, count = time.monotonic(), 0

    async def keep_putting() -> None:
        nonlocal count
        while time.monotonic() < began + ROUND_SECONDS:
            count += 1
            await router.put(b"key-%d" % count, bytes(100))

    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(keep_putting)
    return count / (time.monotonic() - began)


async def compare_workers(plain: testing.AsyncCluster, secure: testing.AsyncCluster, mix: str) -> Figure:
    """Print the rates of blocking worker processes on both clusters, and return their ratio."""
    row = Row(key=mix, kind=Kind.WORKERS, mix=mix, in_flight=WORKERS)
    rates: list[list[float]] = [[], []]
    with (
        start_workers(partial(ShardraftWorker, plain.endpoints), row) as without,
        start_workers(partial(ShardraftWorker, secure.endpoints, secure.certificates), row) as with_tls,
    ):
        await run_all(without + with_tls, 0)  # Returns when all are connected.
        for _ in range(WORKER_ROUNDS):
            for found, pipes in zip(rates, (without, with_tls), strict=True):
                began_ns = time.monotonic_ns()
                reports = await run_all(pipes, began_ns + WORKER_ROUND_NS)
                found.append(1e9 * sum(len(each.latencies_ns) for each in reports) / (time.monotonic_ns() - began_ns))
    ratio = Figure.ratio(rates[1], rates[0])
    before, after = (spread(each, ",.0f") for each in rates)
    print(f"{mix}s per second of {WORKERS} blocking processes: plain {before}, TLS {after}, ratio {ratio}")
    return ratio


async def campaigns(router: Router) -> int:
    replies = [each for each in await router.status() if isinstance(each, StatusReply)]
    assert len(replies) == 3, "a host does not answer"
    return sum(dict(reply.counters)["raft_campaigns_total"] for reply in replies)


def connect_all(endpoint: Endpoint, certificates: Path) -> int:
    """Connect ``CLIENTS`` clients at once, and return the total number of attempts until all were accepted.

    The clients time out and retry as routers do. They are threads, because the tasks of one busy event loop would
    advance in lockstep and all miss their deadline together.
    """
    context, hello = Credentials(certificates).dialing, encode_hello(Hello(role=Role.CLIENT))
    start = threading.Barrier(CLIENTS)

    def connect(_: int) -> int:
        start.wait()
        for attempt in range(1, ATTEMPTS_MAX + 1):
            deadline = time.monotonic() + CONNECT_SECONDS_MAX
            with (
                suppress(OSError),
                socket.create_connection((endpoint.host, endpoint.port), CONNECT_SECONDS_MAX) as tcp,
                context.wrap_socket(tcp) as line,
            ):
                line.settimeout(max(0.001, deadline - time.monotonic()))
                line.sendall(hello)
                if (frame := line.recv(HELLO_BYTES_MAX)) and decode_hello_reply(frame).error is None:
                    return attempt
            time.sleep(min(RETRY_SECONDS_MIN * 2 ** (attempt - 1), RETRY_SECONDS_MAX) * random.uniform(0.5, 1))
        raise TimeoutError(f"a client was not let in after {ATTEMPTS_MAX} attempts")

    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(connect, range(CLIENTS)))


async def main() -> None:
    async with (
        testing.cluster(shards=8) as plain,
        testing.cluster(shards=8, tls=True) as secure,
        open_router(plain.endpoints, certificates=False) as without,
        open_router(secure.endpoints, certificates=secure.certificates) as router,
    ):
        ratios = []
        for _ in range(ROUNDS):
            before, after = await put_rate(without), await put_rate(router)
            ratios.append(after / before)
            print(f"plain {before:9,.0f} puts/s   TLS {after:9,.0f} puts/s   {ratios[-1]:.2f}")
        print(f"TLS keeps {spread(ratios, '.2f')} of the rate")
        rows: list[list[Cell]] = [
            [CONTENTION_MIXES[mix], await compare_workers(plain, secure, mix)] for mix in ("put", "get")
        ]
        save_table("tls", [f"{WORKERS} blocking processes", "ratio of the rates with and without TLS"], rows)
        assert secure.certificates
        leader, earlier, began = await secure.leader(), await campaigns(router), time.monotonic()
        attempts = await trio.to_thread.run_sync(
            connect_all, Endpoint.of(secure.endpoint_of(leader)), secure.certificates
        )
        seconds, caused = time.monotonic() - began, await campaigns(router) - earlier
        print(f"{CLIENTS} clients got in at a leader in {seconds:.1f} s, {attempts} attempts; campaigns: {caused}")


if __name__ == "__main__":
    trio.run(main)
