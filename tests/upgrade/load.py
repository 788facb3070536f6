"""A client that writes keys and reads them back until its standard input ends. It runs with any version's router.

While running, it periodically prints its number of writes. At the end it reads every key again and prints one JSON
object: the number of writes, the longest time without a successful write, and the values that differ from what was
acknowledged.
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
"""A pause between writes, which leaves CPU time for starting hosts on a machine with few cores."""
WRITES_PER_LINE = 10


class Load:
    """The workload of one client. ``name`` prefixes its keys, to separate them from those of other clients."""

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
                nursery.start_soon(self._wait_for_eof)
                for number in range(WRITERS):
                    nursery.start_soon(self._write, router, number)
            keys = sorted(self._written)
            for first in range(0, len(keys), READERS):
                async with trio.open_nursery() as nursery:
                    for key in keys[first : first + READERS]:
                        nursery.start_soon(self._check, router, key)
        result = {"writes": self._writes, "longest_gap_ms": round(1000 * self._longest), "wrong": self._wrong[:9]}
        print(json.dumps(result), flush=True)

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
