"""When many reads complete at once, their tasks are woken in two halves, so that hosts and tasks work in parallel."""

from __future__ import annotations

import anyio
import pytest

from shardraft.requests import ReadRequest
from shardraft_router import Linearizable, ReadPolicy, Stale, open_router
from tests.router.server import FakeServer, serving

pytestmark = pytest.mark.anyio


def keys_asked_for(server: FakeServer) -> list[int]:
    return [len(request.keys) for _, request in server.requests if isinstance(request, ReadRequest)]


async def test_stale_readers_are_woken_in_halves(quiesce) -> None:
    async with serving(shards=1, learners={11: 1}) as server:
        async with open_router(server.endpoints, timeout_seconds=5) as router:
            await router.put(b"key", b"value")
            await router.read(b"key", Stale())
            await quiesce()
            server.requests.clear()

            async def read_ten() -> None:
                for _ in range(10):
                    reading = await router.read(b"key", Stale())
                    assert (reading.value, reading.tier) == (b"value", 1)

            async with anyio.create_task_group() as tasks:
                for _ in range(64):
                    tasks.start_soon(read_ten)
        first, *others = keys_asked_for(server)
        assert first == 64
        assert sum(others) == 64 * 9
        assert max(others) <= 32


@pytest.mark.parametrize("policy", [Linearizable(), Stale()], ids=["linearizable", "stale"])
async def test_multi_key_readers_are_woken_in_halves(policy: ReadPolicy, quiesce) -> None:
    """This also applies to linearizable reads, because a multi-key read completes only with its last shard's reply."""
    keys = [b"key %d" % number for number in range(20)]
    async with serving(shards=1, learners={11: 1}) as server:
        async with open_router(server.endpoints, timeout_seconds=5) as router:
            await router.put_many(dict.fromkeys(keys, b"value"))
            await router.get_many(keys, policy)
            await quiesce()
            server.requests.clear()

            async def read_ten() -> None:
                for _ in range(10):
                    assert list(await router.get_many(keys, policy)) == keys

            async with anyio.create_task_group() as tasks:
                for _ in range(16):
                    tasks.start_soon(read_ten)
        first, *others = keys_asked_for(server)
        assert first == 16 * len(keys)
        assert sum(others) == 9 * 16 * len(keys)
        assert max(others) <= 8 * len(keys)
