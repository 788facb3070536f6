"""A router that fails leaves no caller waiting, and an idle one keeps no message."""

from __future__ import annotations

import gc
import tracemalloc
from functools import partial

import anyio
import pytest

from shardraft.errors import ShardraftError
from shardraft_router import open_router
from shardraft_router.core import Call
from tests.router.server import serving


def broken(*_):
    raise ZeroDivisionError("a bug")


@pytest.mark.anyio
@pytest.mark.parametrize("is_core_inconsistent", [False, pytest.param(True, marks=pytest.mark.replaces_code)])
async def test_a_fault_fails_every_waiting_call(monkeypatch, is_core_inconsistent):
    async def fails(call):
        with pytest.raises(ShardraftError):
            await call()

    async with serving(shards=1) as server:
        router = open_router(server.endpoints, timeout_seconds=60)
        await router.put("key", b"value")
        driver, lost = router._driver, Call(0)  # This call is in no queue, like one whose batch was being encoded.
        server.silent = lambda *_: True
        server.cluster.answer = lambda *_: None  # The fake cluster has no locks or watches.
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(fails, partial(router.put, "key", b"value"))
            tasks.start_soon(fails, partial(router.put_many, {"key": b"value"}))
            tasks.start_soon(fails, partial(router.get, "key"))
            tasks.start_soon(fails, router.scan_page)
            tasks.start_soon(fails, router.lock("lock").acquire)
            tasks.start_soon(fails, router.watch(key="key").__aenter__)
            tasks.start_soon(driver.sleep, 3600)
            await anyio.wait_all_tasks_blocked()
            monkeypatch.setattr("shardraft_router.runtime.driver.encode_requests", broken)
            if is_core_inconsistent:
                monkeypatch.setattr(driver.core, "_expire", broken)
            await driver.wait(lost)
        assert (lost.error.applied, type(lost.error.__cause__)) == ("unknown", ZeroDivisionError)
        assert driver.dispatcher.in_flight == 0
        await router.aclose()


@pytest.mark.heavy
@pytest.mark.anyio
async def test_an_idle_router_frees_its_last_reply():
    async with serving(shards=1) as server, open_router(server.endpoints, timeout_seconds=60) as router:
        await router.put("large", bytes(1_000_000))
        tracemalloc.start(8)
        try:
            await router.get("large")
            await anyio.wait_all_tasks_blocked()
            gc.collect()
            kept = tracemalloc.take_snapshot().filter_traces(
                [tracemalloc.Filter(True, "*/async_driver.py", all_frames=True)]
            )
        finally:
            tracemalloc.stop()
    # Another connection may have been opened meanwhile, with a receive buffer of 256 KiB.
    assert max(trace.size for trace in kept.traces) < 500_000
