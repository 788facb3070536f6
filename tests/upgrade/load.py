"""A client that writes keys and reads them back until its standard input ends. It runs with any version's router.

While running, it periodically prints its number of writes. At the end it reads every key again and prints one JSON
object: the number of writes, the longest time without a successful write, and the values that differ from what was
acknowledged.

The arguments are the client's name, its further workloads (any of ``lock,watch,bank``), and the endpoints.
"""

from __future__ import annotations

import json
import sys
import time
from random import Random

import trio

from shardraft_router import open_router

WRITERS = 3
READERS = 200
PAUSE_SECONDS = 0.01
"""A pause between writes, which leaves CPU time for starting hosts on a machine with few cores."""
WRITES_PER_LINE = 10
ACCOUNTS = 12
"""Enough to be in all shards. All clients share them, and their total is zero."""


class Load:
    """The workload of one client. ``name`` prefixes its keys, to separate them from those of other clients."""

    def __init__(self, name: str, workloads: list[str], endpoints: list[str]) -> None:
        self._rounds = dict.fromkeys(workloads, 0)
        self._name = name
        self._endpoints = endpoints
        self._is_over = False
        self._written: dict[bytes, tuple[bytes, int]] = {}
        self._writes = 0
        self._wrote_at = time.monotonic()
        self._longest = 0.0
        self._wrong: list[str] = []

    async def run(self) -> None:
        async with open_router(self._endpoints, timeout_seconds=30.0) as router:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_for_eof)
                for number in range(WRITERS):
                    nursery.start_soon(self._write, router, number)
                for workload in self._rounds:
                    nursery.start_soon(getattr(self, f"_{workload}"), router)
            keys = sorted(self._written)
            for first in range(0, len(keys), READERS):
                async with trio.open_nursery() as nursery:
                    for key in keys[first : first + READERS]:
                        nursery.start_soon(self._check, router, key)
        result = {"writes": self._writes, "longest_gap_ms": round(1000 * self._longest), "wrong": self._wrong[:9]}
        print(json.dumps(result | {"rounds": self._rounds}), flush=True)

    async def _wait_for_eof(self) -> None:
        await trio.to_thread.run_sync(sys.stdin.read)
        self._is_over = True

    async def _write(self, router: object, number: int) -> None:
        """Write a new key and update this writer's counter, in a loop.

        Every write is conditional, so it fails if a write was lost or applied twice.
        """
        step = revision = 0
        counter = f"{self._name}/{number}/counter".encode()
        while not self._is_over:
            step += 1
            value = b"%d " % step * 200
            await self._put(router, f"{self._name}/{number}/{step}".encode(), value, 0)
            revision = await self._put(router, counter, value, revision)
            await self._check(router, counter)
            await trio.sleep(PAUSE_SECONDS)

    async def _repeat(self, workload: str, step) -> None:
        while not self._is_over:
            await step(self._rounds[workload] + 1)
            self._rounds[workload] += 1
            await trio.sleep(5 * PAUSE_SECONDS)

    async def _bank(self, router) -> None:
        """Transfer across shards, and check the total. A receipt shows a transfer that was lost or applied twice."""
        accounts = [b"account/%d" % number for number in range(ACCOUNTS)]
        receipt = f"{self._name}/transfers".encode()

        async def transfer(transaction):
            amounts = {receipt: 1} | dict(zip(random.sample(accounts, 4), (-6, 1, 2, 3), strict=True))
            found = await transaction.get_many(list(amounts))
            for key, amount in amounts.items():
                transaction.put(key, b"%d" % (int(found.get(key) or 0) + amount))

        async def audit(transaction):
            found = await transaction.get_many([receipt, *accounts])
            return int(found[receipt]), sum(int(found.get(key) or 0) for key in accounts)

        async def step(number):
            await router.transact(transfer)
            assert await router.transact(audit) == (number, 0)

        random = Random(self._name)
        await self._repeat("bank", step)

    async def _lock(self, router) -> None:
        """Hold one lock throughout, and take turns with the other clients at a second one."""

        async def step(number):
            mark = f"{self._name} {number}".encode()
            async with router.lock(b"shared", ttl_seconds=30) as lease:
                await lease.put(b"{shared}/holder", mark)
                await held.put(b"{%s}/holder" % self._name.encode(), mark)
                assert await router.get(b"{shared}/holder") == mark

        async with router.lock(self._name.encode(), ttl_seconds=30) as held:
            await self._repeat("lock", step)

    async def _watch(self, router) -> None:
        """Keep one watch open, which must deliver each change once."""
        prefix = f"{self._name}/watched/".encode()

        async def step(number):
            key = prefix + b"%d" % (number % 10)
            revision = await router.put(key, b"%d" % number)
            change = await anext(stream)
            assert (change.key, change.value, change.revision) == (key, b"%d" % number, revision)

        async with router.watch(prefix=prefix) as changes:
            stream = aiter(changes)
            await self._repeat("watch", step)

    async def _put(self, router: object, key: bytes, value: bytes, if_revision: int) -> int:
        revision = await router.put(key, value, if_revision=if_revision)
        now = time.monotonic()
        self._longest = max(self._longest, now - self._wrote_at)
        self._wrote_at = now
        self._writes += 1
        if self._writes % WRITES_PER_LINE == 0:
            print(self._writes, flush=True)
        self._written[key] = (value, revision)
        return revision

    async def _check(self, router: object, key: bytes) -> None:
        found = await router.get(key)
        if found != self._written[key][0]:
            self._wrong.append(f"{key!r} is {found!r}, and {self._written[key]!r} was acknowledged")


if __name__ == "__main__":
    trio.run(Load(sys.argv[1], sys.argv[2].replace(",", " ").split(), sys.argv[3:]).run)
