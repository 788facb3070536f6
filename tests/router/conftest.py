"""Tests marked ``anyio`` run once under trio and once under asyncio."""

from __future__ import annotations

import anyio
import pytest

from shardraft_router.runtime import async_driver


@pytest.fixture(params=["trio", "asyncio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def quiesce(monkeypatch):
    """Waits for a router's probes, and then stops its timers. Either would send a part of a wave that a test counts."""
    # The clock goes back to before the router opened. At the present time, a timer could be due and not yet awake.
    stopped_us = async_driver.now_us()

    async def wait_and_stop():
        await anyio.wait_all_tasks_blocked()
        monkeypatch.setattr(async_driver, "now_us", lambda: stopped_us)
        await anyio.wait_all_tasks_blocked()

    return wait_and_stop
