"""Which public calls read whole. ``tests/sim/reads/test_whole_repairs.py`` tests the repairs themselves."""

import anyio
import pytest

import shardraft
from shardraft import testing
from shardraft_router import Bounded, Delete, Linearizable, Put, Stale, open_router
from shardraft_router.values import WHOLE_AT_ANY_REPLICA
from tests.router.server import serving

pytestmark = pytest.mark.anyio


async def listed(scan):
    return [entry async for entry in scan]


@pytest.mark.parametrize(
    ("call", "is_whole"),
    [
        (lambda router: router.get_many(["a", "b"]), True),
        (lambda router: listed(router.scan()), True),
        (lambda router: listed(router.scan(ordered=False, limit=5)), True),
        (lambda router: router.scan_page(prefix="{a}"), True),
        (lambda router: router.count(), True),
        (lambda router: router.bucket("b/").get_many(["a", "b"]), True),
        (lambda router: router.scan_page(policy=WHOLE_AT_ANY_REPLICA), True),
        (lambda router: router.count(policy=WHOLE_AT_ANY_REPLICA), True),
        (lambda router: router.children(policy=WHOLE_AT_ANY_REPLICA), False),
        (lambda router: router.get_many(["a", "b"], whole=False), False),
        (lambda router: listed(router.bucket("b/").scan(whole=False)), False),
        (lambda router: router.scan_page(whole=False), False),
        (lambda router: router.count(whole=False), False),
        (lambda router: router.get_many(["a"]), False),
        (lambda router: router.get_many(["a", "b"], Stale()), False),
        (lambda router: listed(router.scan(policy=Bounded(0))), False),
        (lambda router: router.count(policy=router.causal()), False),
        (lambda router: router.children(), False),
        (lambda router: router.transact(lambda transaction: transaction.get_many(["a"])), False),
    ],
)
async def test_without_cuts_only_linearizable_reads_of_several_keys_ask_for_a_summary(call, is_whole):
    async with serving() as server, open_router(server.endpoints) as router:
        await call(router)
        assert any(getattr(request, "wants_summary", False) for _, request in server.requests) == is_whole


async def assert_whole_beside_moves(router):
    """Each of two tasks keeps moving a value to a new key, so there are always two keys."""
    names = [f"{letter}{number}" for letter in "az" for number in range(6)]
    await router.batch([Put("a0", b""), Put("z0", b"")])

    async def move(first):
        while True:
            for number in range(6):
                await router.batch([Delete(names[first + number]), Put(names[first + (number + 1) % 6], b"")])

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(move, 0)
        tasks.start_soon(move, 6)
        for policy in [Linearizable(), Stale(), Bounded(1), router.causal()] * 5:
            sizes = {
                len(await router.get_many(names, policy)),
                len(await listed(router.scan(ordered=False, policy=policy))),
                len((await router.scan_page(reverse=True, limit=3, policy=policy)).items),
                await router.count(policy=policy),
                len(await router.children(policy=policy)),
            }
            assert sizes <= ({0, 2} if isinstance(policy, Stale | Bounded) else {2}), "a replica may still be empty"
        tasks.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_reads_of_a_new_cluster_are_whole():
    async with testing.cluster(shards=4) as cluster, open_router(cluster.endpoints, timeout_seconds=60) as router:
        await assert_whole_beside_moves(router)


@pytest.mark.slow
async def test_the_reads_of_a_local_store_are_whole(tmp_path):
    async with shardraft.open_local(tmp_path / "store", shards=4, timeout_seconds=60) as store:
        await assert_whole_beside_moves(store)
