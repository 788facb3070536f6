"""The soak's load: clients, expiring keys, locks and watches that come and go at fixed rates.

No name is used twice, so anything that a process keeps for a past key, lock, watch or client accumulates.
``python -m tests.process.churn ENDPOINT`` is a client that holds one of each until it is killed.
"""

import asyncio
import os
import sys
import time
from collections import Counter
from uuid import uuid4

from shardraft_router import ShardraftError, Stale, open_router

TTL_SECONDS = 3
KEYS_PER_BATCH = 20
VALUE_BYTES = 500


def new_name():
    return uuid4().hex


class Churn:
    """Runs each kind of operation on one long-lived router, and counts the outcomes by kind."""

    def __init__(self, router, endpoint):
        self._router = router
        self._endpoint = endpoint
        self.rates = {self.expiry: 5, self.lock: 3, self.watch: 3, self.client: 1, self.killed_client: 0.1}
        """Operations per second."""
        self.completed = Counter()
        self.errors = []

    async def run(self, until):
        async with asyncio.TaskGroup() as tasks:
            for operation, rate in self.rates.items():
                tasks.create_task(self._repeat(operation, 1 / rate, until))

    async def _repeat(self, operation, interval_seconds, until):
        while (began := time.monotonic()) < until:
            try:
                async with asyncio.timeout(60):
                    await operation()
                self.completed[operation.__name__] += 1
            except ShardraftError as error:
                self.errors.append(f"{operation.__name__}: {error}")
            await asyncio.sleep(min(began + interval_seconds, until) - time.monotonic())

    async def expiry(self):
        items = {f"expiring/{new_name()}": os.urandom(VALUE_BYTES) for _ in range(KEYS_PER_BATCH)}
        await self._router.put_many(items, ttl_seconds=TTL_SECONDS)
        await self._router.read(next(iter(items)), Stale())

    async def lock(self):
        name = new_name()

        async def contend():
            async with self._router.lock(name):
                await self._router.get(name)

        await asyncio.gather(contend(), contend())

    async def watch(self):
        await watch_one_change(self._router)

    async def client(self):
        async with open_router(self._endpoint) as router, router.register(f"services/{new_name()}", b""):
            await watch_one_change(router)

    async def killed_client(self):
        pipe = asyncio.subprocess.PIPE
        command = sys.executable, "-m", __name__, self._endpoint
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        try:
            assert await process.stdout.readline() == b"ready\n"
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate(b"")


async def watch_one_change(router):
    prefix = f"watched/{new_name()}/"
    async with router.watch(prefix=prefix) as watch:
        await router.put(f"{prefix}key", b"new", ttl_seconds=TTL_SECONDS)
        assert (await anext(watch)).value == b"new"
        await router.delete(f"{prefix}key")


async def hold_until_killed(endpoint):
    async with (
        open_router(endpoint) as router,
        router.watch(prefix=new_name()),
        router.lock(new_name()),
        router.register(f"services/{new_name()}", b""),
    ):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)  # The pipe closes if the soak itself is killed first.


if __name__ == "__main__":
    asyncio.run(hold_until_killed(sys.argv[1]))
