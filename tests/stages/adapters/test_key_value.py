"""The store in the real py-key-value."""

import asyncio
from itertools import count

from anyio.from_thread import start_blocking_portal
from key_value.aio.adapters.pydantic import PydanticAdapter
from pydantic import BaseModel

from shardraft_router.adapters.key_value import ShardraftStore
from tests.eventually import eventually
from tests.stages.adapters.conftest import AWKWARD_KEYS, run_while_leader_is_killed


class Order(BaseModel):
    number: int


def test_no_write_is_lost_when_a_leader_is_killed(cluster, url, tmp_path):
    store, numbers = ShardraftStore(url), count()
    orders = PydanticAdapter(store, Order, default_collection="orders")

    async def write_and_read():
        order = Order(number=next(numbers))
        await orders.put(str(order.number), order, ttl=600)
        assert await orders.get(str(order.number)) == order

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(store):
        key = f"key-value/{tmp_path.name}/orders/199".encode()
        run_while_leader_is_killed(cluster, key, lambda: portal.call(write_and_read), 200)
        found = portal.call(orders.get_many, [str(number) for number in range(200)])
    assert [order.number for order in found] == list(range(200))


def test_any_key_works_and_destroy_spares_other_data(url):
    values = [{"number": number} for number in range(len(AWKWARD_KEYS))]

    async def main():
        async with ShardraftStore(url) as store, ShardraftStore(url + "/a") as other:
            await other.put("key", {"kept": True})
            for collection in ("a", "a/b", "{c}" * 500):
                await store.put_many(AWKWARD_KEYS, values, collection=collection)
                assert sorted(await store.keys(collection)) == sorted(AWKWARD_KEYS)
            assert await store.destroy_collection("a")
            assert await store.keys("a") == []
            assert await store.get_many(AWKWARD_KEYS, collection="a/b") == values
            assert await store.delete_many(["a", "{a}", "absent"], collection="a/b") == 2
            await store.destroy()
            assert await store.keys("a/b") == []
            assert await other.get("key") == {"kept": True}

    asyncio.run(main())


def test_a_global_store_works_in_successive_event_loops_and_expired_keys_are_deleted(url):
    store = ShardraftStore(url)
    asyncio.run(store.put("kept", {}))
    asyncio.run(store.put("one", {}, ttl=1e-6))
    asyncio.run(store.put_many(["many"], [{}], ttl=0.01))
    eventually(lambda: asyncio.run(store.keys()) == ["kept"])
    asyncio.run(store.close())
