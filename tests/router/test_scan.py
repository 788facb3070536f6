"""The public API of scans."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import anyio
import pytest

from shardraft.errors import DeadlineExceeded, InvalidArgument
from shardraft.requests import ClientRequest, OrderedScanRequest, ScanRequest, WriteRequest
from shardraft_router import Router, Stale, open_router
from tests.router.server import FakeServer, serving

pytestmark = pytest.mark.anyio

ITEMS = {b"key %03d" % number: b"value %d" % number for number in range(300)}


@pytest.fixture
async def server() -> AsyncIterator[FakeServer]:
    async with serving(learners={21: 2}) as server:
        server.cluster.page_entries_max = 20
        async with open_router(server.endpoints) as router:
            await router.put_many(ITEMS)
        server.requests.clear()
        yield server


@pytest.fixture
async def router(server: FakeServer) -> AsyncIterator[Router]:
    async with open_router(server.endpoints, timeout_seconds=5) as router:
        yield router


async def test_an_ordered_scan_yields_keys_in_order(router: Router) -> None:
    assert [entry async for entry in router.scan()] == list(ITEMS.items())
    part = router.scan(prefix=b"key 1", start=b"key 150", end=b"key 160", limit=5)
    assert [key async for key, _ in part] == [b"key 15%d" % number for number in range(5)]


async def test_reverse_keys_alone_and_count(router: Router) -> None:
    assert [entry async for entry in router.scan(reverse=True)] == list(ITEMS.items())[::-1]
    part = router.scan(start="key 150", end="key 160", limit=2, reverse=True, keys_only=True, policy=Stale())
    assert [entry async for entry in part] == [(b"key 159", b""), (b"key 158", b"")]
    counts = [await router.count(), await router.count(prefix="key 1", end="key 150"), await router.count(prefix="x")]
    assert counts == [300, 50, 0]


@pytest.mark.parametrize("reverse", [False, True])
async def test_the_cursors_of_scan_page_visit_each_key_once(router: Router, reverse: bool) -> None:
    pages = [await router.scan_page(prefix="key 1", limit=25, reverse=reverse)]
    while pages[-1].cursor is not None:
        pages.append(await router.scan_page(prefix="key 1", limit=25, reverse=reverse, cursor=pages[-1].cursor))
    assert len(pages) == 4
    assert [item.key for page in pages for item in page.items] == sorted(list(ITEMS)[100:200], reverse=reverse)


async def test_a_bucket_does_not_decode_the_values_that_it_omits(router: Router) -> None:
    bucket = router.bucket(b"key 29")  # Its values are not JSON.
    assert [entry async for entry in bucket.scan(reverse=True, keys_only=True, limit=2)] == [("9", None), ("8", None)]
    assert [(item.key, item.value) for item in (await bucket.scan_page(keys_only=True, limit=1)).items] == [("0", None)]
    assert (await bucket.count(), await bucket.count(start="7")) == (10, 3)


async def test_an_unordered_scan_yields_each_key_once(router: Router) -> None:
    found = [entry async for entry in router.scan(ordered=False)]
    assert len(found) == len(ITEMS)
    assert dict(found) == ITEMS
    assert sorted([key async for key, _ in router.scan(prefix=b"key 2", ordered=False)]) == list(ITEMS)[200:]


async def test_a_stale_scan_is_answered_by_a_learner(router: Router, server: FakeServer) -> None:
    assert dict([entry async for entry in router.scan(ordered=False, policy=Stale())]) == ITEMS
    scans = {endpoint for endpoint, request in server.requests if isinstance(request, ScanRequest)}
    assert scans == {server.cluster.learners[0].endpoint}


async def test_a_scan_may_be_left_early(router: Router) -> None:
    async for key, _ in router.scan():
        assert key == b"key 000"
        break
    async with router.scan(ordered=False) as entries:
        async for _ in entries:
            break
    with pytest.raises(StopAsyncIteration):
        await anext(entries)
    await entries.aclose()


async def test_a_scan_of_a_closed_router_raises_runtime_error(server: FakeServer) -> None:
    async with open_router(server.endpoints) as router:
        entries = router.scan()
        await anext(entries)
        unread = router.scan()
    with pytest.raises(RuntimeError, match="closed"):
        await anext(unread)


async def test_the_timeout_of_a_scan_applies_to_each_page(router: Router, server: FakeServer) -> None:
    first = None
    while first is None:
        entries = router.scan(ordered=False, timeout_seconds=0.2)
        with suppress(DeadlineExceeded):  # On a busy machine, the first page can be late too.
            first = await anext(entries)

    def stop(endpoint: str, request: ClientRequest) -> bool:
        return isinstance(request, ScanRequest)

    server.silent = stop
    found = [first]

    async def read_on() -> None:
        async for entry in entries:
            found.append(entry)  # noqa: PERF401  # The test needs the entries read before the error.

    with pytest.raises(DeadlineExceeded):
        await read_on()
    assert 20 <= len(found) < len(ITEMS)
    with pytest.raises(StopAsyncIteration):
        await anext(entries)


async def test_a_cancelled_scan_yields_nothing_more(router: Router, server: FakeServer) -> None:
    await router.get(b"connected")
    server.hold()
    entries = router.scan()
    with anyio.move_on_after(0.05) as scope:
        await anext(entries)
    assert scope.cancelled_caught
    server.release()
    with pytest.raises(StopAsyncIteration):
        await anext(entries)
    assert await router.get(b"key 001") == b"value 1"


async def test_two_tasks_cannot_wait_for_the_same_entry(router: Router, server: FakeServer) -> None:
    await router.get(b"connected")
    server.hold()
    entries = router.scan()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(entries.__anext__)
        await server.seen(OrderedScanRequest)
        with pytest.raises(RuntimeError, match="another task"):
            await anext(entries)
        server.release()


async def test_delete_many_sends_its_keys_together_and_counts_those_that_existed():
    async with serving(shards=1) as server, open_router(server.endpoints) as router:
        keys = [b"%d" % number for number in range(100)]
        await router.put_many(dict.fromkeys(keys[:60], b"value"))
        with pytest.raises(InvalidArgument):
            await router.delete_many([keys[0], b""])
        server.requests.clear()
        assert await router.delete_many(keys) == 60
        assert sum(isinstance(request, WriteRequest) for _, request in server.requests) <= 2
        assert await router.delete_many([]) == 0
        assert await router.get_many(keys) == {}
