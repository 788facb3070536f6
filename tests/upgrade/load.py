"""A client that writes and reads back what it wrote until its standard input ends. It runs with any version's router.

At the end it reads everything once more and prints one JSON object: how much it wrote, the longest time without
a successful write, and what was not as it had been acknowledged. Each line before that is its count of writes.
"""

from __future__ import annotations

import json
import sys
import time

import trio

from shardraft_router import open_router

WRITERS = 3
READERS = 200
PAUSE_SECONDS = 0.01
"""So that a machine with few cores can start hosts meanwhile."""
WRITES_PER_LINE = 10


class Load:
    """``name`` keeps the keys of several clients apart."""

    def __init__(self, name: str, endpoints: list[str]) -> None:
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
                nursery.start_soon(self._hear_the_end)
                for number in range(WRITERS):
                    nursery.start_soon(self._write, router, number)
            keys = sorted(self._written)
            for first in range(0, len(keys), READERS):
                async with trio.open_nursery() as nursery:
                    for key in keys[first : first + READERS]:
                        nursery.start_soon(self._check, router, key)
        result = {"writes": self._writes, "longest_gap_ms": round(1000 * self._longest), "wrong": self._wrong[:9]}
        print(json.dumps(result), flush=True)

    async def _hear_the_end(self) -> None:
        await trio.to_thread.run_sync(sys.stdin.read)
        self._is_over = True

    async def _write(self, router: object, number: int) -> None:
        """Each key once, and a counter that nobody else writes: it fails if a write was lost or done twice."""
        step = revision = 0
        counter = f"{self._name}/{number}/counter".encode()
        while not self._is_over:
            step += 1
            value = b"%d " % step * 200
            await self._put(router, f"{self._name}/{number}/{step}".encode(), value, 0)
            revision = await self._put(router, counter, value, revision)
            await self._check(router, counter)
            await trio.sleep(PAUSE_SECONDS)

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
    trio.run(Load(sys.argv[1], sys.argv[2:]).run)
