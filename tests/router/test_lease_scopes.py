"""A lost lease raises ``LeaseLost`` however the subtasks of its body answer their cancellation."""

import asyncio
from contextlib import suppress

import pytest

from shardraft_router import LeaseLost, open_router
from tests.router.server import serving

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("events", ["loss", "cancel", "cancel loss", "loss cancel"])
async def test_a_subtask_may_raise_its_own_cancellation(depth, events):
    async def fail():
        raise OSError

    async def work(levels, lease):
        try:
            if levels > 1:
                await asyncio.create_task(work(levels - 1, lease))
            leading.set_result(lease)
            await asyncio.Future()
        except asyncio.CancelledError:
            raise asyncio.CancelledError from None

    async def lead():
        async with router.lock("job", ttl_seconds=600) as lease:
            with suppress(ExceptionGroup):  # Before Python 3.13, this leaves a cancellation request behind.
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            await asyncio.create_task(work(depth, lease))

    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints, timeout_seconds=60) as router:
        leading = asyncio.Future()
        leader = asyncio.create_task(lead())
        lease = await leading
        for event in events.split():
            leader.cancel() if event == "cancel" else lease._claim.key_is_gone()
        with pytest.raises(LeaseLost if events == "loss" else asyncio.CancelledError):
            await leader
