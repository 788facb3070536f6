"""Key expiry, locks and closing routers, tested through the public API against real hosts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest

from shardraft.shards.keyspace import slot_of
from shardraft.testing import cluster
from shardraft_router import (
    Conflict,
    InvalidArgument,
    Keep,
    LeaseLost,
    LockHeld,
    Put,
    Router,
    open_router,
)

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
LONG = 600.0
"""A TTL long enough never to expire during a test."""


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture(scope="module")
def endpoints() -> Iterator[Any]:
    with cluster(hosts=1, shards=1) as running:
        yield running.endpoints


@pytest.fixture
async def router(endpoints: Any) -> AsyncIterator[Router]:
    async with open_router(endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.fixture
def tag() -> bytes:
    return b"{%s}" % os.urandom(4).hex().encode()


async def wait_for_contenders(router: Router, lock: bytes, count: int) -> None:
    with anyio.fail_after(60):
        while len(await router.contenders(lock)) != count:
            pass


async def test_keys_expire_and_never_early(router: Router, tag: bytes) -> None:
    await router.put(tag + b"stays", b"", ttl_seconds=0.01)
    await router.put(tag + b"stays", b"for good")
    revision = await router.put(tag + b"kept", b"value", ttl_seconds=LONG)
    async with router.watch(prefix=tag + b"k") as changes:
        began = time.monotonic()
        await router.keep(tag + b"kept", 0.1, if_revision=revision)
        assert (await anext(changes)).value is None
        assert time.monotonic() - began >= 0.1
        await router.put_many({tag + b"k1": b"1"}, ttl_seconds=0.01)
        assert [(await anext(changes)).value for _ in range(2)] == [b"1", None]
    assert await router.get(tag + b"stays") == b"for good"
    with pytest.raises(Conflict):
        await router.keep(tag + b"kept", LONG)


async def test_invalid_ttls_and_lock_names_are_rejected(router: Router) -> None:
    for ttl_seconds in (0, -1, float("nan"), float("inf")):
        with pytest.raises(InvalidArgument, match="time to live"):
            await router.put(b"key", b"", ttl_seconds=ttl_seconds)
    for lock in (b"", b"{}", b"a}b", b"a{b", b"}{a}", bytes(480)):
        with pytest.raises(InvalidArgument, match="a lock"):
            router.lock(lock)
    with pytest.raises(InvalidArgument, match="at least"):
        await router.lock(b"brief", ttl_seconds=0.099).acquire_detached()


async def test_a_batch_depends_on_a_key_that_it_does_not_write(router: Router, tag: bytes) -> None:
    revision = await router.put(tag, b"open")
    assert (await router.batch([Keep(tag, if_revision=revision), Put(tag + b"a", b"1")]))[0] == revision
    with pytest.raises(Conflict):
        await router.batch([Put(tag + b"a", b"2"), Keep(tag, if_absent=True)])
    assert (await router.get(tag + b"a"), (await router.read(tag)).revision) == (b"1", revision)


async def test_batches_and_leases_need_no_tags(router: Router) -> None:
    assert len({slot_of(key, 1024) for key in (b"a", b"b", b"luck")}) == 3
    await router.batch([Put(b"a", b""), Put(b"b", b"")])
    async with router.lock(b"luck", ttl_seconds=LONG) as lease:
        await lease.put(b"a", b"guarded")
    assert await router.get(b"a") == b"guarded"


async def test_waiters_acquire_a_lock_in_arrival_order(router: Router, tag: bytes) -> None:
    served: list[tuple[int, int]] = []

    async def work(number: int) -> None:
        async with router.election(tag, name=b"%d" % number, ttl_seconds=LONG) as term:
            await term.put(tag, (await router.get(tag) or b"") + b"%d" % number)
            served.append((term.fencing, number))

    async with anyio.create_task_group() as tasks, router.lock(tag, name=b"me", ttl_seconds=LONG):
        for number in range(4):
            tasks.start_soon(work, number)
            await wait_for_contenders(router, tag, number + 2)
        assert [each.name for each in await router.contenders(tag)] == [b"me", b"0", b"1", b"2", b"3"]
    assert (await router.get(tag), served) == (b"0123", sorted(served))


async def test_a_contender_leaves_the_queue_on_timeout_error_or_cancellation(router: Router, tag: bytes) -> None:
    with contextlib.suppress(KeyError):
        async with router.lock(tag, name=b"me", ttl_seconds=LONG), router.lock(tag + b"/b", ttl_seconds=LONG):
            for wait_seconds in (0, 0.02):
                with pytest.raises(LockHeld, match="held by me"):
                    await router.lock(tag, ttl_seconds=LONG, wait_seconds=wait_seconds).acquire_detached()
            await wait_for_contenders(router, tag, 1)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(router.lock(tag, ttl_seconds=LONG).acquire_detached)
                await wait_for_contenders(router, tag, 2)
                tasks.cancel_scope.cancel()
            raise KeyError
    with anyio.CancelScope() as scope:
        async with router.lock(tag, ttl_seconds=LONG):
            scope.cancel()
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    await wait_for_contenders(router, tag, 0)


@pytest.mark.parametrize("swallows", [False, True])
async def test_a_lost_lease_cancels_its_body(router: Router, tag: bytes, swallows: bool) -> None:
    async def hold() -> None:
        async with router.lock(tag, ttl_seconds=1) as lease:
            await router.delete(lease.key)
            with contextlib.suppress(anyio.get_cancelled_exc_class() if swallows else KeyError):
                await anyio.sleep_forever()

    with pytest.raises(LeaseLost):
        await hold()


async def test_the_shard_rejects_a_write_of_a_holder_that_is_unaware_of_its_lost_lease(
    router: Router, tag: bytes
) -> None:
    async def hold() -> None:
        async with router.lock(tag, ttl_seconds=LONG) as lease:
            await router.delete(lease.key)
            await lease.put(tag, b"late")

    with pytest.raises(LeaseLost):
        await hold()
    assert await router.get(tag) is None


async def test_a_holder_that_was_paused_past_its_lease_cannot_start_a_call(
    router: Router, tag: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hold() -> None:
        async with router.lock(tag, ttl_seconds=LONG):
            with monkeypatch.context() as patch:
                patch.setattr("shardraft_router.lock.now_us", lambda: 1 << 62)
                await router.put(tag, b"late")

    with pytest.raises(LeaseLost):
        await hold()
    assert await router.get(tag) is None


async def test_short_lived_routers_do_not_exhaust_the_sessions_of_a_shard() -> None:
    async with cluster(hosts=1, shards=1, config={"limits": {"sessions_max": 10}}) as running:
        for number in range(1, 26):
            async with open_router(running.endpoints, timeout_seconds=30) as router:
                await router.put(b"visits", b"%d" % number)
                assert await router.get(b"visits") == b"%d" % number


def test_another_scheduler_takes_over_after_a_kill(endpoints: Any) -> None:
    example = Path(__file__).parents[2] / "examples" / "scheduler.py"
    where = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    reading, writing = os.pipe()
    running = {name: subprocess.Popen([sys.executable, example, where, name, "2"], stdout=writing) for name in "ab"}
    os.close(writing)
    try:
        with open(reading) as lines:
            output = [lines.readline().split()]
            running[output[0][0]].kill()
            while output[-1][0] == output[0][0]:
                output.append(lines.readline().split())
    finally:
        for process in running.values():
            process.kill()
            process.wait()

    async def jobs() -> dict[int, str]:
        async with open_router(endpoints) as router, router.scan(prefix=b"{scheduler}/jobs/") as scan:
            return {int(key[-9:]): name.decode() async for key, name in scan}

    scheduled = anyio.run(jobs)
    assert list(scheduled) == list(range(1, len(scheduled) + 1))
    assert [scheduled[int(words[3])] for words in output] == [words[0] for words in output]
    assert int(output[-1][-1]) > int(output[0][-1])


def test_asyncio_ends_although_a_task_still_has_a_router_and_a_lock(endpoints: Any, tag: bytes) -> None:
    """``asyncio.run`` cancels all remaining tasks, including the router's own."""

    async def hold(held: asyncio.Event) -> None:
        async with open_router(endpoints, timeout_seconds=60) as router:
            await router.put(tag, b"a session to free")
            async with open_router(endpoints, timeout_seconds=60) as other, other.lock(tag, ttl_seconds=LONG):
                held.set()
                await anyio.sleep_forever()

    async def main() -> None:
        held = asyncio.Event()
        tasks.append(asyncio.create_task(hold(held)))
        await held.wait()

    tasks: list[asyncio.Task[None]] = []
    program = threading.Thread(target=asyncio.run, args=(main(),), daemon=True)
    program.start()
    program.join(60)
    assert tasks[0].cancelled()
