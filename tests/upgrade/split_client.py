"""A client of an earlier version that runs while shards are split, until its standard input ends.

It prints a line for each round of writes. It fails on any error, and on any result that differs from what was
acknowledged.
"""

import sys
from collections import defaultdict

import trio

from shardraft_router import Put, open_router

KEYS = [b"{%d}key" % number for number in range(24)]


class Client:
    """The operations that every version supports. Puts are conditional, so a put that is applied twice fails."""

    def __init__(self):
        self.revisions = {key: [] for key in KEYS}
        self.values = {}
        self.is_over = False

    async def write(self, router, key, value):
        self.revisions[key].append(await router.put(key, value, if_revision=[0, *self.revisions[key]][-1]))
        self.values[key] = value
        assert await router.get(key) == value
        await router.batch([Put(key + b"/a", value), Put(key + b"/b", value)])
        self.values.update(dict.fromkeys([key + b"/a", key + b"/b"], value))

    async def check(self, router):
        assert await router.get_many(list(self.values)) == self.values
        async with router.scan(prefix=b"{") as scan:
            assert [item async for item in scan if b"key" in item[0]] == sorted(self.values.items())

    async def work(self, router):
        step, is_last = 0, False
        while not is_last:
            step, is_last = step + 1, self.is_over  # One complete round follows the last split.
            async with trio.open_nursery() as nursery:
                for key in KEYS:
                    nursery.start_soon(self.write, router, key, b"%d" % step)
            await self.check(router)
            print(step, flush=True)

    async def run(self, router, idle):
        await idle.get(KEYS[0])  # This gives ``idle`` the shard map from before all splits.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work, router)
            await trio.to_thread.run_sync(sys.stdin.read)
            self.is_over = True
        await self.check_with_old_map(router, idle)

    async def check_with_old_map(self, router, idle):
        await self.check(idle)


class ReleasedClient(Client):
    """A client that also uses the watches, locks and causal tokens of version 0.1.0 and later."""

    async def check_with_old_map(self, router, idle):
        policy = idle.causal(router.causal().token)
        for key in reversed(KEYS):
            assert (await idle.read(key, policy)).value == self.values[key]

    async def check_changes(self, watch):
        seen = defaultdict(list)
        async for change in watch:
            if change.key in self.revisions:
                seen[change.key].append(change.revision)
                if seen == self.revisions:
                    return

    async def wait_for_lock(self, router, holder):
        async with router.lock(b"{9}", ttl_seconds=60, wait_seconds=None) as lease:
            assert self.is_over
            assert lease.fencing > holder

    async def run(self, router, idle):
        async with router.watch(prefix=b"{") as watch, trio.open_nursery() as nursery:
            first = watch.token
            async with router.lock(b"{9}", ttl_seconds=60) as lease:
                nursery.start_soon(self.wait_for_lock, router, lease.fencing)
                await super().run(router, idle)
                await lease.put(b"{9}guarded", b"")
            with trio.fail_after(60):
                await self.check_changes(watch)
                async with router.watch(prefix=b"{", token=first) as resumed:
                    await self.check_changes(resumed)


async def main(endpoint):
    async with (
        open_router([endpoint], timeout_seconds=60) as router,
        open_router([endpoint], timeout_seconds=60) as idle,
    ):
        await (ReleasedClient() if hasattr(router, "watch") else Client()).run(router, idle)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
