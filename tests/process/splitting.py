"""One shard on three hosts grows automatically to 16 or more on five, while processes are killed.

``make test-splits`` runs this. Throughout, writers read back what they wrote, a lock is held, and a watch is open at a
learner of tier 2. Every write is conditional on the previous write of its key, so a lost or repeated write fails.
"""

import time
from collections import Counter, defaultdict

import pytest
import trio

from shardraft.errors import LockHeld
from shardraft.placement.planner import plan
from shardraft.placement.state import state_of
from shardraft_router import Stale, open_router
from shardraft_router.core.watches.polling import Poller
from tests.eventually import eventually, eventually_async
from tests.process.cluster import process_cluster
from tests.process.test_growing import Operator

SHARDS_MIN, HOSTS = 16, {1, 2, 3, 4, 5}
SPLIT_BYTES, VALUE_BYTES, WRITERS = 64_000, 1_000, 4
KEYS_PER_WRITER = (SHARDS_MIN + 1) * SPLIT_BYTES // VALUE_BYTES // WRITERS
"""Enough keys to exceed the capacity of ``SHARDS_MIN`` shards. A writer then overwrites its keys in a cycle."""
CONFIG = f"""
[planner]
split_bytes = {SPLIT_BYTES}
split_cooldown_ms = 1000
settle_ms = 500
look_ms = 200
rest_ms = 1000
free_bytes_min = 0
"""
SECONDS_MAX = 200


class Load:
    """The workload. ``written`` and ``watched`` list the (revision, value) pairs of each key, in order."""

    def __init__(self):
        self.written, self.watched = defaultdict(list), defaultdict(list)
        self.additions = 0
        self.is_stopping = False

    async def write(self, router, writer):
        step = 0
        while not self.is_stopping:
            key, value = b"key/%d/%d" % (writer, step % KEYS_PER_WRITER), b"%d" % step
            value = value.ljust(VALUE_BYTES, b".")
            previous = self.written[key][-1][0] if self.written[key] else 0
            revision = await router.put(key, value, if_revision=previous)
            assert revision > previous
            self.written[key].append((revision, value))
            assert await router.get(key) == value
            await router.add(b"counter/%d" % (step % 8), 1)
            self.additions += 1
            step += 1

    async def watch(self, watch):
        async for change in watch:
            self.watched[change.key].append((change.revision, change.value))

    async def hold(self, lease, rival):
        while not self.is_stopping:
            await lease.put(b"guarded", b"%d" % lease.fencing)
            with pytest.raises(LockHeld):
                await rival.lock(b"lock", wait_seconds=0).acquire()

    @property
    def latest(self):
        return {key: versions[-1][1] for key, versions in self.written.items()}


async def grow(router, cluster, operator):
    """Add hosts and kill processes while the cluster grows, and return its final state.

    Each time the cluster has grown by a few shards, kill the leader of the shard that is being split, or of shard 1 if
    no split is in progress.
    """

    async def survey_until(condition):
        async def poll():
            state = state_of(await router.admin.survey())
            return state if condition(state) else None

        return await eventually_async(poll, within_seconds=SECONDS_MAX)

    def is_spread(state):
        hosts = [{host for shard in state.shards for host in shard.voters}, {shard.leader for shard in state.shards}]
        return len(state.shards) >= SHARDS_MIN and hosts == [HOSTS, HOSTS] and not plan(state)

    async def kill(host):
        await trio.to_thread.run_sync(cluster.processes[host].kill)
        cluster.start(host)
        await trio.to_thread.run_sync(eventually, lambda: cluster.status(host))

    for count in (2, 4, 7, 10, 13):
        state = await survey_until(
            lambda state, count=count: len(state.shards) >= (count if state.unfinished_split else count + 2)
        )
        shard = next(each for each in state.shards if each.shard == (state.unfinished_split or 1))
        victim = shard.leader or shard.voters[0]
        await kill(victim)
        print(f"{len(state.shards)} shards: killed host {victim}", "during a split" * bool(state.unfinished_split))
        if count in (4, 7):
            operator.add_host(max(host for host in cluster.processes if host in HOSTS) + 1)
        if count == 10:
            await kill(101)
    return await survey_until(is_spread)


async def run(cluster, operator):
    load, endpoints = Load(), cluster.voter_endpoints
    async with (
        open_router(endpoints, timeout_seconds=60) as router,
        open_router(endpoints, timeout_seconds=60) as rival,
        open_router(endpoints, timeout_seconds=60) as watcher,
    ):
        watcher.prefer(str(cluster.endpoints[201]))
        async with watcher.watch(prefix=b"key/") as watch, trio.open_nursery() as watching:
            watching.start_soon(load.watch, watch)
            async with router.lock(b"lock", ttl_seconds=30) as lease, trio.open_nursery() as working:
                fencing = lease.fencing
                working.start_soon(load.hold, lease, rival)
                for writer in range(WRITERS):
                    working.start_soon(load.write, router, writer)
                state = await grow(rival, cluster, operator)
                load.is_stopping = True

            async def has_seen_all():
                return all(len(load.watched[key]) >= len(versions) for key, versions in load.written.items())

            await eventually_async(has_seen_all, within_seconds=60)
            watching.cancel_scope.cancel()
        assert load.watched == load.written
        async with rival.lock(b"lock", wait_seconds=30) as lease:
            assert lease.fencing > fencing
        assert {key: value async for key, value in rival.scan(prefix=b"key/")} == load.latest
        assert sum([await rival.add(b"counter/%d" % number, 0) for number in range(8)]) == load.additions

        async def is_healthy():
            return (await rival.admin.health()).verdict == "healthy"

        await eventually_async(is_healthy, within_seconds=60)
        for key, value in load.latest.items():
            assert (await watcher.read(key, Stale())).value == value
    return len(state.shards), load.additions


def test_one_shard_on_three_hosts_grows_to_sixteen_on_five(tmp_path, monkeypatch):
    changes_by_tier, received = Counter(), Poller._received

    def count_changes(poller, attempt, cursor, page, link, now_us):
        changes_by_tier[link.tier] += len(page.keys)
        received(poller, attempt, cursor, page, link, now_us)

    monkeypatch.setattr(Poller, "_received", count_changes)
    began = time.monotonic()
    with process_cluster(tmp_path, shards=1, learners={101: (1, 2, 3), 201: (101,)}, limits=CONFIG) as cluster:
        shards, writes = trio.run(run, cluster, Operator(cluster, None))
    print(f"{shards} shards and {writes:,} writes after {time.monotonic() - began:.0f} s")
    print(f"changes that the watch received, by tier: {dict(changes_by_tier)}")
    assert changes_by_tier.total() >= writes
    assert 2 * changes_by_tier[2] > writes
