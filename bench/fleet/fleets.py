"""The servers and client processes of one system, and their measurements."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final

import attrs

from bench.fleet.children import Child, child
from bench.fleet.clients import TTL_SECONDS
from bench.harness.process import cpu_seconds, rss_bytes
from bench.harness.rows import Cluster
from bench.systems.etcd import EtcdServers, etcd_version

CLIENTS_PER_PROCESS: Final = 250
FIRST_CLIENTS: Final = 10
"""The clients that run first. The servers' use with them is subtracted, which leaves the cost of a further client."""
FIRST_SECONDS: Final = 6
SETTLE_SECONDS: Final = 10
"""The time in which new routers close the connections that they do not use, and hosts finish earlier work."""
ROUND_SECONDS: Final = 10
"""About the life of a standing poll, and the interval of etcd's pings."""
PARTIES: Final = ("voters", "learners", "client")


@attrs.frozen
class Layout:
    hosts: int = 3
    shards: int = 8
    learners: int = 0
    tls: bool = False


@attrs.frozen
class Totals:
    """What a fleet has used until ``at``."""

    at: float
    cpu_us: dict[str, float]
    """For each of ``PARTIES``."""


class Fleet:
    """One system. ``figures`` has the rounds of each figure, by activity and quantity, for one client."""

    def __init__(self, python: str, cluster: dict[str, Any]) -> None:
        self._python = python
        self._cluster = cluster
        self.name: str = cluster["name"]
        self.figures: dict[tuple[str, str], list[float]] = defaultdict(list)
        self._activity = ""
        self._count = self._memory_before = self._sockets_before = 0
        self._first: Child | None = None
        self._others: list[Child] = []
        self._first_us_per_second = dict.fromkeys(PARTIES, 0.0)

    @property
    def first(self) -> Child:
        """The process of the first clients, which also writes."""
        assert self._first is not None, "start_first was called"
        return self._first

    async def _new_process(self, stack: AsyncExitStack) -> Child:
        process = await stack.enter_async_context(child(self._python, "clients"))
        await process.ask("use", self._cluster)
        return process

    async def start_first(self, stack: AsyncExitStack, activity: str, count: int = FIRST_CLIENTS) -> None:
        """Begin a new activity, whose clients run until ``stack`` closes."""
        self._activity, self._first, self._others = activity, await self._new_process(stack), []
        await self.first.ask("fill")
        await self.first.ask("start", activity, count, 1)

    async def measure_first(self) -> None:
        await asyncio.sleep(SETTLE_SECONDS)
        before = self._totals()
        await asyncio.sleep(FIRST_SECONDS)
        after = self._totals()
        for party in PARTIES:
            self._first_us_per_second[party] = (after.cpu_us[party] - before.cpu_us[party]) / (after.at - before.at)

    async def start_others(self, stack: AsyncExitStack, count: int) -> None:
        counts = [min(CLIENTS_PER_PROCESS, count - first) for first in range(0, count, CLIENTS_PER_PROCESS)]
        self._count, self._others = count, [await self._new_process(stack) for _ in counts]
        before, self._memory_before, self._sockets_before = self._totals(), self._memory(), self._sockets()
        seconds = TTL_SECONDS / 3 * -(-count // 500)
        await asyncio.gather(
            *[each.ask("start", self._activity, n, seconds) for each, n in zip(self._others, counts, strict=True)]
        )
        self._record("start", before, is_rate=False)

    async def measure_idle(self, rounds: int) -> None:
        for _ in range(rounds):
            before = self._totals()
            await asyncio.sleep(ROUND_SECONDS)
            self._record("idle", before, is_rate=True)
        self.figures[self._activity, "connections"] = [(self._sockets() - self._sockets_before) / self._count]
        self.figures[self._activity, "KiB"] = [(self._memory() - self._memory_before) / 1024 / self._count]

    async def measure_change(self) -> None:
        before, value = self._totals(), os.urandom(8).hex()
        began = await self.first.ask("change", value)
        arrivals = await asyncio.gather(*[each.ask("last_arrival", value) for each in self._others])
        await asyncio.sleep(0.2)  # The clients' next polls belong to the cost of the change.
        self._record("change", before, is_rate=False)
        self.figures[self._activity, "ms until all"].append(1e3 * (max(arrivals) - began))

    async def measure_latency(self, changes: int) -> None:
        self.figures[self._activity, "ms of latency"].append(1e3 * await self.first.ask("latency", changes))

    def _record(self, step: str, before: Totals, *, is_rate: bool) -> None:
        after = self._totals()
        seconds, used = after.at - before.at, {}
        for party in PARTIES:
            added_us = after.cpu_us[party] - before.cpu_us[party] - seconds * self._first_us_per_second[party]
            used[party] = added_us / self._count / (seconds if is_rate else 1)
        for party, us in (used | {"servers": used["voters"] + used["learners"]}).items():
            self.figures[self._activity, f"{step} {party}"].append(us)

    def _totals(self) -> Totals:
        pids = self._cluster | {"client": [each.pid for each in self._others]}
        used = {party: [cpu_seconds(pid) for pid in pids[party]] for party in PARTIES}
        if not all(seconds for party in PARTIES for seconds in used[party]):
            raise RuntimeError(f"a process of {self.name} has exited")
        return Totals(time.monotonic(), {party: 1e6 * sum(used[party]) for party in PARTIES})

    def _memory(self) -> int:
        return sum(map(rss_bytes, self._cluster["voters"] + self._cluster["learners"]))

    def _sockets(self) -> int:
        count = 0
        for descriptor in [each for process in self._others for each in Path(f"/proc/{process.pid}/fd").iterdir()]:
            with suppress(OSError):  # The socket was closed after the listing.
                count += str(descriptor.readlink()).startswith("socket:")
        return count


async def shardraft_fleet(stack: AsyncExitStack, python: str, layout: Layout) -> Fleet:
    servers = await stack.enter_async_context(child(python, "servers"))
    return Fleet(python, await servers.ask("start", *attrs.astuple(layout)))


async def etcd_fleet(stack: AsyncExitStack) -> Fleet:
    servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet-"))), Cluster(members=3))
    stack.callback(servers.stop)
    await servers.wait_until_healthy()
    cluster = {"name": f"etcd {etcd_version()}", "endpoints": servers.endpoints, "certificates": ""}
    return Fleet(sys.executable, cluster | {"voters": servers.pids, "learners": []})
