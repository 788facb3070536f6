"""The child process that runs clients, and shardraft's client."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, Final, Protocol

from bench.fleet.children import answer, next_command
from shardraft_router import open_router

PREFIX: Final = b"config/"
KEYS: Final = [PREFIX + b"%02d" % number for number in range(20)]
TTL_SECONDS: Final = 10
_STARTING_MAX: Final = 4
_CALL_SECONDS_MAX: Final = 60
_COMMAND_SECONDS_MAX: Final = 300
_CHANGE_PAUSE_SECONDS: Final = 0.005

OnValue = Callable[[bytes], object]


class Client(Protocol):
    """One program. Each activity sets ``started`` once it is in place, and then runs for ever."""

    async def put(self, key: bytes, value: bytes) -> None: ...

    async def watch(self, started: asyncio.Event, on_value: OnValue) -> None: ...

    async def replica(self, started: asyncio.Event, on_value: OnValue) -> None: ...

    async def register(self, started: asyncio.Event, on_value: OnValue) -> None: ...


class ShardraftClient:
    def __init__(self, endpoints: list[str], certificates: str) -> None:
        self._router = open_router(
            endpoints, certificates=Path(certificates) if certificates else False, timeout_seconds=_CALL_SECONDS_MAX
        )

    async def put(self, key: bytes, value: bytes) -> None:
        await self._router.put(key, value)

    async def watch(self, started: asyncio.Event, on_value: OnValue) -> None:
        async with self._router.watch(prefix=PREFIX) as changes:
            started.set()
            async for change in changes:
                on_value(change.value or b"")

    async def replica(self, started: asyncio.Event, on_value: OnValue) -> None:
        async with self._router.open_replica(PREFIX):
            started.set()
            await asyncio.Future()

    async def register(self, started: asyncio.Event, on_value: OnValue) -> None:
        async with self._router.register(b"services/" + os.urandom(8).hex().encode(), b"up", ttl_seconds=TTL_SECONDS):
            started.set()
            await asyncio.Future()


class Clients:
    """The clients of this process. Each public method is a command of the parent."""

    def __init__(self, new_client: Callable[[], Client], tasks: asyncio.TaskGroup) -> None:
        self._new_client = new_client
        self._tasks = tasks
        self._count = 0
        self._arrivals: dict[bytes, list[float]] = {}
        """For each value, the times at which the watchers received it."""
        self._all_have_arrived = asyncio.Event()
        self._writer: Client | None = None

    async def start(self, activity: str, count: int, seconds: float) -> None:
        slots = asyncio.Semaphore(_STARTING_MAX)

        async def start_one() -> None:
            await asyncio.sleep(random.uniform(0, seconds))  # Separate programs do not poll and renew in step.
            async with slots:
                started = asyncio.Event()
                self._tasks.create_task(getattr(self._new_client(), activity)(started, self._record))
                await started.wait()

        await asyncio.gather(*[start_one() for _ in range(count)])
        self._count += count

    def _record(self, value: bytes) -> None:
        arrivals = self._arrivals.setdefault(value, [])
        arrivals.append(time.monotonic())
        if len(arrivals) == self._count:
            self._all_have_arrived.set()

    async def fill(self) -> None:
        for key in KEYS:
            await self._put(key, bytes(100))

    async def change(self, value: str) -> float:
        """Write ``value``, and return when the write began."""
        began = time.monotonic()
        await self._put(random.choice(KEYS), value.encode())
        return began

    async def last_arrival(self, value: str) -> float:
        """Wait until all watchers have ``value``, and return when the last one received it."""
        while len(self._arrivals.get(value.encode(), ())) < self._count:
            self._all_have_arrived.clear()
            await self._all_have_arrived.wait()
        return self._arrivals[value.encode()][-1]

    async def latency(self, changes: int) -> float:
        """Return the median time from the start of a write until this process's watchers have it."""
        seconds = []
        for _ in range(changes):
            value = os.urandom(8).hex()
            began = await self.change(value)
            seconds.append(await self.last_arrival(value) - began)
            await asyncio.sleep(_CHANGE_PAUSE_SECONDS)
        return median(seconds)

    async def _put(self, key: bytes, value: bytes) -> None:
        self._writer = self._writer or self._new_client()
        await self._writer.put(key, value)


async def _serve(cluster: dict[str, Any]) -> None:
    kind: Callable[[list[str], str], Client] = ShardraftClient
    if cluster["name"].startswith("etcd"):
        from bench.fleet.etcd_client import EtcdClient

        kind = EtcdClient
    async with asyncio.TaskGroup() as tasks:
        clients = Clients(lambda: kind(cluster["endpoints"], cluster["certificates"]), tasks)
        answer(None)
        while command := await asyncio.to_thread(next_command):
            async with asyncio.timeout(_COMMAND_SECONDS_MAX):
                answer(await getattr(clients, command[0])(*command[1:]))
        os._exit(0)  # Closing hundreds of clients would only take time.


def main() -> None:
    logging.disable(logging.WARNING)
    gc.disable()  # A full collection would pause all clients at once, which separate programs never do.
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(_serve(next_command()[1]))
    except Exception:
        logging.getLogger(__name__).exception("a client failed")
        os._exit(1)  # An ordinary exit would wait for the thread that reads the commands.
