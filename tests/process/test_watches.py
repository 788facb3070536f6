"""Watches, scans, transactions and counters, tested through the public API against real hosts."""

from __future__ import annotations

import json
import pickle
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import OrderedScanRequest
from shardraft.testing import BlockingCluster, cluster
from shardraft_router import (
    Compacted,
    DeadlineExceeded,
    Delete,
    InvalidArgument,
    Item,
    Keep,
    Put,
    Router,
    Transaction,
    Unavailable,
    Watch,
    blocking,
    open_router,
)
from shardraft_router.runtime import driver

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="module")
def hosts() -> Iterator[BlockingCluster]:
    with cluster(hosts=3, shards=4, learners=(1,)) as started:
        yield started


@pytest.fixture
async def router(hosts: BlockingCluster) -> AsyncIterator[Router]:
    async with open_router(hosts.endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.fixture
async def rival(hosts: BlockingCluster) -> AsyncIterator[Router]:
    async with open_router(hosts.endpoints, timeout_seconds=60) as opened:
        yield opened


async def take(changes: Watch, count: int) -> list[tuple[bytes, bytes | None]]:
    with anyio.fail_after(60):
        return [(change.key, change.value) for change in [await anext(changes) for _ in range(count)]]


async def test_a_watch_reports_only_actual_changes_under_its_prefix(router: Router) -> None:
    before = await router.put(b"{w}/before", b"0")
    async with router.watch(prefix=b"{w}/") as changes:
        assert await changes.next(0) is None
        await router.put(b"{w}other", b"")
        await router.keep(b"{w}/before", 1000)
        await router.batch([Keep(b"{w}/before", if_revision=before), Delete(b"{w}/absent"), Put(b"{w}/a", b"")])
        await router.delete(b"{w}/a")
        await router.put(b"{w}/b", b"1", ttl_seconds=0.001)
        assert await take(changes, 4) == [(b"{w}/a", b""), (b"{w}/a", None), (b"{w}/b", b"1"), (b"{w}/b", None)]


async def test_each_token_resumes_right_after_its_change_in_another_router(
    hosts: BlockingCluster, router: Router
) -> None:
    async with router.watch(prefix=b"t/") as changes:
        revisions = await router.put_many({b"t/%d" % number: b"" for number in range(12)})
        received = [await anext(changes) for _ in revisions]
    assert {change.key: change.revision for change in received} == revisions
    async with open_router(hosts.endpoints, timeout_seconds=60) as other:
        for number, change in enumerate(received):
            rest = {(each.key, b"") for each in received[number + 1 :]}
            async with other.watch(prefix=b"t/", token=change.token) as resumed:
                assert set(await take(resumed, len(rest))) == rest


async def test_follow_yields_the_current_state_first(router: Router) -> None:
    await router.put_many({b"f/b": b"2", b"f/a": b"1", b"g": b""})
    async with router.follow(prefix=b"f/") as changes:
        first, last = changes.take()
        assert (first.key, last.key, last.value) == (b"f/a", b"f/b", b"2")
        await router.delete(b"f/a")
        assert await take(changes, 1) == [(b"f/a", None)]
    async with router.watch(prefix=b"f/", token=last.token) as resumed:
        assert await take(resumed, 1) == [(b"f/a", None)]
    with pytest.raises(Compacted, match="middle of a list"):
        await router.watch(prefix=b"f/", token=first.token).__aenter__()


async def test_invalid_watch_tokens_and_ranges_are_rejected(router: Router) -> None:
    async with router.watch(key=b"k") as changes:
        token = changes.token
    for watch, why in (
        (router.watch(key=b"k", token=token[:-3]), "not the token"),
        (router.watch(key=b"k", token="ä"), "not the token"),
        (router.watch(prefix=b"k", token=token), "other keys"),
        (router.watch(start=b"b", end=b"a"), "no key"),
        (router.watch(prefix=b"k" * 481), "at most 480"),
    ):
        with pytest.raises(InvalidArgument, match=why):
            await watch.__aenter__()
    with pytest.raises(RuntimeError, match="enter the watch"):
        await anext(router.watch())


async def test_a_watch_raises_when_its_router_closes(hosts: BlockingCluster) -> None:
    async with open_router(hosts.endpoints, timeout_seconds=60) as router:
        changes = await router.watch(key=b"never").__aenter__()
    with pytest.raises(Unavailable, match="closed"):
        await anext(changes)


async def test_after_a_recovery_a_watch_raises_and_follow_continues() -> None:
    async with (
        cluster(hosts=3, shards=1) as own,
        open_router(own.endpoints, timeout_seconds=60) as router,
        router.watch(outage_seconds_max=None) as watched,
        router.follow(outage_seconds_max=None) as followed,
    ):
        await own.kill(2)
        await own.kill(3)
        recover = ["recover", "--lost", "2,3", "--endpoint", own.endpoint_of(1)]
        await anyio.run_process([sys.executable, "-m", "shardraft", *recover], stderr=None)
        with pytest.raises(Compacted, match="recovered"):
            await take(watched, 1)
        await router.put(b"after", b"1")
        assert await take(followed, 1) == [(b"after", b"1")]


async def test_the_command_prints_changes_and_the_token_that_resumes_it(hosts: BlockingCluster, router: Router) -> None:
    command = [sys.executable, "-m", "shardraft", "watch", "c/", "--endpoint", hosts.endpoint, "--timeout", "60"]
    await router.put(b"c/a", "grün\n".encode())
    with subprocess.Popen([*command, "--follow"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        output = process.communicate(timeout=60)[1].decode()
    assert (line.decode(), process.returncode) == ("put\tc/a\tgrün\\n\n", 0)
    revision = await router.delete(b"c/a")
    token = output.partition("--token ")[2].split()[0]
    record = json.loads((await anyio.run_process([*command, "--token", token, "--limit", "1", "--json"])).stdout)
    assert (record["key"], record["deleted"], record["revision"]) == ("c/a", True, revision)


async def test_a_change_can_be_pickled(router: Router) -> None:
    async with router.watch(key=b"handed") as changes:
        await router.put(b"handed", b"on")
        change = await anext(changes)
    handed = pickle.loads(pickle.dumps(change))
    assert (repr(handed), handed.token) == (repr(change), change.token)


async def test_scan_pages_and_get_many_return_revisions_ttls_and_ages(router: Router) -> None:
    revisions = await router.put_many({b"p/%d" % number: b"v" for number in range(5)})
    revisions[b"p/5"] = await router.put(b"p/5", b"v", ttl_seconds=1000)
    first = await router.scan_page(prefix=b"p/", limit=3)
    second = await router.scan_page(prefix=b"p/", limit=3, cursor=first.cursor)
    assert [(item.key, item.revision) for item in first.items + second.items] == list(revisions.items())
    assert second.cursor is None
    assert [item.ttl_seconds for item in second.items] == [None, None, pytest.approx(800, abs=201)]
    items = await router.get_many([b"p/x", b"p/1"], revisions=True)
    assert items == {b"p/1": Item(b"p/1", b"v", revisions[b"p/1"], items[b"p/1"].age_seconds)}
    for answer in (items[b"p/1"], first, second, await router.scan_page(prefix=b"nothing/")):
        assert 0 < (answer.age_seconds or 0) < 600
    with pytest.raises(InvalidArgument, match="other keys"):
        await router.scan_page(prefix=b"q/", cursor=first.cursor)


async def test_a_prefix_scan_merges_several_flushes_and_the_write_buffer(router: Router) -> None:
    expected = {}
    for wave in range(3):
        for host in (1, 2, 3):
            for shard in (1, 2, 3, 4):
                await router.admin.compact(shard, host)
        written = {b"m%d/%d" % (number % 3, number): b"%d" % wave for number in range(wave * 300, wave * 300 + 600)}
        await router.put_many(written)
        expected |= {key: value for key, value in written.items() if key.startswith(b"m1/")}
        await router.delete(min(expected))
        del expected[min(expected)]
    assert [entry async for entry in router.scan(prefix=b"m1/")] == sorted(expected.items())


async def test_a_page_ends_early_at_the_byte_limit(router: Router) -> None:
    await router.put_many({b"{big}%d" % number: bytes(1 << 20) for number in range(5)})
    first = await router.scan_page(prefix=b"{big}")
    assert (len(first.items), len((await router.scan_page(prefix=b"{big}", cursor=first.cursor)).items)) == (4, 1)


async def test_delete_prefix_removes_its_keys_only(router: Router) -> None:
    await router.put_many({b"d/%d" % number: b"" for number in range(300)} | {b"d0": b"stays"})
    assert await router.delete_prefix(b"d/") == 300
    assert [entry async for entry in router.scan(prefix=b"d")] == [(b"d0", b"stays")]
    with pytest.raises(InvalidArgument, match="every key"):
        await router.delete_prefix(b"")


async def test_a_transaction_runs_again_when_a_key_that_it_only_read_changes(router: Router, rival: Router) -> None:
    await router.put(b"{x}out", b"", ttl_seconds=1000)
    seen = []

    async def copy(transaction: Transaction) -> bytes | None:
        seen.append(await transaction.get(b"{x}in"))
        if seen == [None]:
            await rival.put(b"{x}in", b"new")
        transaction.put(b"{x}out", seen[-1] or b"", keep_ttl=True)
        return await transaction.get(b"{x}out")

    assert await router.transact(copy) == b"new"
    assert seen == [None, b"new"]
    [item] = (await router.scan_page(prefix=b"{x}out")).items
    assert (item.value, bool(item.ttl_seconds)) == (b"new", True)


async def test_a_transaction_raises_its_error_only_if_its_reads_were_consistent(router: Router, rival: Router) -> None:
    async def compare(transaction: Transaction) -> None:
        first = await transaction.get(b"{y}a")
        if first is None:
            await rival.batch([Put(b"{y}a", b"1"), Put(b"{y}b", b"1")])
        transaction.delete(b"{y}a")
        raise LookupError("equal" if first == await transaction.get(b"{y}b") else "torn")

    with pytest.raises(LookupError, match="equal"):
        await router.transact(compare)
    assert await router.get(b"{y}a") == b"1"


async def test_a_transaction_times_out_if_it_always_conflicts(router: Router, rival: Router) -> None:
    async def lose(transaction: Transaction) -> None:
        transaction.put(b"lost", await transaction.get(b"lost") or b"")
        await rival.put(b"lost", b"rival")

    with pytest.raises(DeadlineExceeded):
        await router.transact(lose, timeout_seconds=0.1)


async def test_concurrent_additions_of_two_routers_each_return_a_distinct_total(
    hosts: BlockingCluster, router: Router
) -> None:
    totals: list[int] = []

    async def count(through: Router) -> None:
        totals.extend([await through.add(b"hits", ttl_seconds=9000) for _ in range(3)])

    assert await router.add(b"hits", -1, ttl_seconds=1000) == -1
    async with open_router(hosts.endpoints, timeout_seconds=60) as other, anyio.create_task_group() as tasks:
        for through in (router, other) * 100:
            tasks.start_soon(count, through)
    assert sorted(totals) == list(range(600))
    [item] = (await router.scan_page(prefix=b"hits")).items
    assert (item.value, item.ttl_seconds) == (b"599", pytest.approx(800, abs=201))
    await router.put(b"hits", b"many")
    with pytest.raises(InvalidArgument, match="whole number"):
        await router.add(b"hits")


async def test_the_first_keys_of_a_large_prefix_take_one_request_per_host(router, monkeypatch):
    keys = [b"large/%04d" % number for number in range(9000)]
    await router.put_many(dict.fromkeys(keys, b"v"))
    sent, encode = [], driver.encode_requests
    monkeypatch.setattr(driver, "encode_requests", lambda requests: sent.extend(requests) or encode(requests))
    assert [key async for key, _ in router.scan(prefix=b"large/", limit=10)] == keys[:10]
    requests = [request for _, request in sent if isinstance(request, OrderedScanRequest)]
    assert len({part.shard for request in requests for part in request.parts}) == 4
    # Each host is asked for about its share, so one that has more of the first keys is asked once more.
    assert len([request for request in requests if request.start == b"large/"]) <= 3
    assert len(requests) <= 6
    assert await router.count(prefix=b"large/", start=keys[1]) == 8999
    assert [key async for key, _ in router.scan(prefix=b"large/", reverse=True, keys_only=True)] == keys[::-1]


async def test_a_single_guard_key_is_validated(router, rival):
    async def audit(transaction):
        guard = await transaction.get(b"guard")
        if guard is None:
            await rival.put(b"guard", b"changed")
        return guard

    assert await router.transact(audit) == b"changed"


async def test_queued_transactions_take_no_call_slots_and_may_be_cancelled(hosts):
    async def count(is_cancelled):
        async def increment(transaction):
            transaction.put(b"queued", b"%d" % (int(await transaction.get(b"queued") or 0) + 1))
            attempts.append(None)
            if is_cancelled and len(attempts) == 2:
                scope.cancel()
                await anyio.sleep_forever()

        attempts = []
        with anyio.CancelScope() as scope:
            committed.append(await router.transact(increment))

    committed = []
    async with open_router(hosts.endpoints, in_flight_max=2, timeout_seconds=60) as router:
        async with anyio.create_task_group() as tasks:
            for number in range(20):
                tasks.start_soon(count, number % 2)
        assert 10 <= int(await router.get(b"queued")) == len(committed) < 20
        assert not router._core.transactions.queues.by_key


async def test_a_nested_read_does_not_wait_for_the_enclosing_transaction(router, rival):
    seen = []

    async def outer(transaction):
        transaction.put(b"nested", (await transaction.get(b"nested") or b"") + b"o")
        # The second attempt is at the head of the key's queue.
        seen.append(await router.transact(lambda inner: inner.get(b"nested")))
        if len(seen) == 1:
            await rival.put(b"nested", b"r")

    await router.transact(outer)
    assert (seen, await router.get(b"nested")) == ([None, b"r"], b"ro")


@pytest.mark.parametrize("outlasts_timeout", [False, True])
async def test_a_transaction_that_reads_one_key_and_nothing_else_runs_at_most_twice(router, outlasts_timeout):
    async def read(transaction):
        values.append(await transaction.get(b"hot"))
        # Write directly through the core, so that the write appears to come from another process.
        await router._driver.wait(router._core.write(PUT, b"hot", b"%d" % len(values), ANY_REVISION, deadline_us))
        if outlasts_timeout:  # Move the attempt into the past, as if the function had worked until its deadline.
            run = transaction._run
            run._began_us, run.deadline_us = 2 * run._began_us - run.deadline_us, run._began_us

    await router.delete(b"hot")
    deadline_us, values = router._driver.begin(None), []
    await router.transact(read)
    assert values == [None, b"1"]


async def test_a_guard_key_covers_reads_of_other_routers_and_threads(hosts, router):
    async def audit(transaction):
        guard = await transaction.get(b"shared guard")
        if guard is None:
            await router._driver.wait(router._core.write(PUT, b"shared guard", b"new", ANY_REVISION, deadline_us))
        return guard, pool.submit(other.get, b"shared guard").result()

    deadline_us = router._driver.begin(None)
    with blocking.open_router(hosts.endpoints, timeout_seconds=60) as other, ThreadPoolExecutor(1) as pool:
        assert await router.transact(audit) == (b"new", b"new")
