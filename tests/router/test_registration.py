"""``Registration.update`` changes the value in one write, and the registration continues with it."""

from contextlib import asynccontextmanager

import anyio
import pytest

from shardraft.kv.commands import DELETE, KEEP, PUT_EXPIRING, Expiring
from shardraft.requests import WriteRequest
from shardraft_router import Conflict, Put, TooLarge, blocking, open_router
from tests.router.server import serving

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def registered():
    async with (
        serving(hosts=1, shards=1) as server,
        open_router(server.endpoints, timeout_seconds=60) as router,
        router.register("service", b"starting", ttl_seconds=600) as registration,
    ):
        yield server, router, registration


def start_renewal(router, registration):
    registration._renewal._sent_us -= 600_000_000
    router._core.tasks.wake(registration._renewal._sleep)
    router._dispatcher.flush_soon()


async def renew(router, registration):
    start_renewal(router, registration)
    while registration._renewal._sleep.done:
        await router.get("service")


async def start_update(tasks, server, registration):
    """Start an update that is applied, but not answered before ``server.release``."""
    server.hold()
    tasks.start_soon(registration.update, b"ready")
    await server.seen(WriteRequest, 2)


async def test_an_update_is_one_write_that_is_then_renewed_and_deleted():
    async with registered() as (server, router, registration):
        await registration.update(b"ready")
        await renew(router, registration)
        assert (await router.get("service"), registration.is_registered) == (b"ready", True)
    assert [kind for batch in server.cluster.batches for kind in batch.kinds] == [PUT_EXPIRING] * 2 + [KEEP, DELETE]
    assert server.cluster.stored(b"service") is None


async def test_a_deleted_key_returns_with_the_updated_value():
    async with registered() as (_, router, registration):
        await router.delete("service")
        await registration.update(b"ready")
        assert await router.delete("service")
        await renew(router, registration)
        assert await router.get("service") == b"ready"


async def test_the_same_router_cannot_overwrite_a_registered_key_until_the_registration_is_closed():
    async def put_in(transaction):
        transaction.put("service", b"ready", keep_ttl=True)

    async with registered() as (server, router, registration), router.lock("job") as lease:
        for write in (
            lambda: router.put("service", b"ready"),
            lambda: router.put_many({"service": b"ready"}),
            lambda: router.batch([Put("service", b"ready")]),
            lambda: router.add("service"),
            lambda: lease.put("service", b"ready"),
            lambda: router.transact(put_in),
        ):
            with pytest.raises(RuntimeError, match=r"call update.*close the registration"):
                await write()
        await registration.update(b"ready")
        assert isinstance(server.cluster.stored(b"service"), Expiring)
        await registration.aclose()
        await router.put("service", b"retired")
        assert not router._dispatcher.registered


async def test_an_update_leaves_the_value_of_another_client_alone():
    async with registered() as (server, router, registration):
        async with open_router(server.endpoints) as other:
            revision = await other.put("service", b"ready")
        for _ in range(2):
            with pytest.raises(Conflict, match="overwritten"):
                await registration.update(b"ready")
            await renew(router, registration)
    assert server.cluster.stored(b"service").revision == revision


@pytest.mark.parametrize("then", ["renewal", "update", "close"])
async def test_an_update_with_an_unknown_outcome_is_recognized(then, caplog):
    async with registered() as (server, router, registration):
        async with anyio.create_task_group() as tasks:
            await start_update(tasks, server, registration)
            tasks.cancel_scope.cancel()
        server.release()
        if then == "renewal":
            await renew(router, registration)
        elif then == "update":
            await registration.update(b"busy")
        assert registration.is_registered
    assert "cannot renew" not in caplog.text
    assert server.cluster.stored(b"service") is None


async def test_overlapping_updates_apply_in_order_and_do_not_disturb_a_renewal(caplog):
    async with registered() as (server, router, registration):
        async with anyio.create_task_group() as tasks:
            await start_update(tasks, server, registration)
            start_renewal(router, registration)
            for value in (b"busy", b"stopping"):
                tasks.start_soon(registration.update, value)
                await anyio.wait_all_tasks_blocked()
            server.release()
        assert await router.get("service") == b"stopping"
    assert "cannot renew" not in caplog.text


async def test_closing_during_an_update_deletes_the_key():
    async with registered() as (server, _, registration), anyio.create_task_group() as tasks:
        await start_update(tasks, server, registration)
        server.release()
        await registration.aclose()
        assert server.cluster.stored(b"service") is None


async def test_an_update_needs_a_valid_value_and_a_running_registration():
    async with registered() as (_, router, registration):
        for value, error in (("text", TypeError), (bytes(2 << 20), TooLarge)):
            with pytest.raises(error):
                await registration.update(value)
        await registration.aclose()
        for each in (registration, router.register("unstarted", b"")):
            with pytest.raises(RuntimeError, match="not running"):
                await each.update(b"ready")


async def test_the_blocking_client_updates_a_registration():
    def update():
        with blocking.open_router(server.endpoints) as router:
            with router.register("service", b"starting") as registration:
                registration.update(b"ready")
                assert router.get("service") == b"ready"
            assert router.get("service") is None

    async with serving(hosts=1, shards=1) as server:
        await anyio.to_thread.run_sync(update)


async def test_closing_returns_when_the_key_is_deleted_and_not_at_the_next_poll(monkeypatch):
    async with registered() as (_, router, registration):
        with monkeypatch.context() as patched:
            patched.setattr("shardraft_router.runtime.driver.CLEANUP_POLL_SECONDS", 3600)
            await registration.aclose()
        assert await router.get("service") is None
