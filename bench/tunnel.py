"""``python -m bench.tunnel``: the hosts' CPU time per put through nginx, compared with direct connections.

Two clusters with mutual TLS are measured in alternation. In one, the client and all hosts connect through nginx.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Final

import trio

from bench.harness.process import cpu_seconds
from bench.proxied_cluster import HOSTS, ProxiedCluster
from shardraft_router import Router, open_router

RATIO_MAX: Final = 1.15
ROUND_SECONDS: Final = 1.0
SETTLE_SECONDS: Final = 15.0
"""Until leaders have spread over the hosts, the two clusters do different amounts of work."""


async def microseconds_per_put(cluster: ProxiedCluster, router: Router, in_flight: int) -> float:
    pids = [cluster.processes.pid_of(f"host-{host}") for host in HOSTS]
    end, count, before = time.monotonic() + ROUND_SECONDS, 0, sum(map(cpu_seconds, pids))

    async def keep_putting() -> None:
        nonlocal count
        while time.monotonic() < end:
            count += 1
            await router.put(b"key-%d" % (count % 10_000), bytes(100))

    async with trio.open_nursery() as nursery:
        for _ in range(in_flight):
            nursery.start_soon(keep_putting)
    return (sum(map(cpu_seconds, pids)) - before) / count * 1e6


async def start(stack: AsyncExitStack, *, proxied: bool, https: bool) -> tuple[ProxiedCluster, Router]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    cluster = stack.enter_context(closing(ProxiedCluster(directory, tls=True, https=https)))
    if proxied:
        os.environ["SSL_CERT_FILE"] = str(cluster.web_ca)
        cluster.start_nginx()
    cluster.start_hosts(*(["--via", cluster.url] if proxied else []))
    assert cluster.authority is not None
    endpoint, folder = cluster.url if proxied else cluster.addresses[1], cluster.authority.issue("bench", "write")
    router = await stack.enter_async_context(open_router(endpoint, certificates=folder, timeout_seconds=60))
    try:
        await router.put_many({b"key-%d" % number: bytes(100) for number in range(10_000)})
    finally:
        cluster.processes.check()  # Reports why a process exited, before its log is deleted.
    return cluster, router


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--in-flight", type=int, default=256)
    parser.add_argument("--http", action="store_true", help="No HTTPS outside the tunnel; mutual TLS stays inside.")
    options = parser.parse_args()
    ratios = []
    async with AsyncExitStack() as stack:
        sides = [await start(stack, proxied=proxied, https=not options.http) for proxied in (False, True)]
        await trio.sleep(SETTLE_SECONDS)
        for _ in range(options.rounds):
            direct, proxied = [await microseconds_per_put(*side, options.in_flight) for side in sides]
            ratios.append(proxied / direct)
            print(f"direct {direct:7.1f} µs   through nginx {proxied:7.1f} µs   {ratios[-1]:.2f}", flush=True)
    ratio = statistics.median(ratios)
    print(f"through nginx the hosts use {ratio:.2f} times the CPU (median); the target under load is {RATIO_MAX}")
    return int(ratio > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(trio.run(main))
