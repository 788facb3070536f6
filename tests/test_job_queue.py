"""``examples/job_queue.py`` on a real host, with a clock that only the test advances.

tests/process/test_watching_examples.py runs its commands, and kills a worker's process and a host.
"""

import asyncio
import itertools
import runpy
import uuid
from collections import Counter
from random import Random

import pytest

from shardraft import testing
from shardraft_router import Put, Unavailable, blocking, open_router
from tests.rules import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

PATH = ROOT / "examples/job_queue.py"
EXAMPLE = runpy.run_path(str(PATH))["main"].__globals__
Queue, ATTEMPTS_MAX, CLAIM_SECONDS = EXAMPLE["Queue"], EXAMPLE["ATTEMPTS_MAX"], EXAMPLE["CLAIM_SECONDS"]


class Clock:
    """Stands for the module ``time``. Each reading takes a microsecond, so that jobs have an order."""

    def __init__(self):
        self.seconds, self._readings = 1_800_000_000, itertools.count()

    def time_ns(self):
        return round(self.seconds * 1000) * 10**6 + next(self._readings) * 1000

    def time(self):
        return self.time_ns() / 1e9


class Counted:
    """A router that counts its calls, and the rows that its scans return."""

    def __init__(self, router):
        self._router, self.counts = router, Counter()

    def __getattr__(self, name):
        self.counts[name] += 1
        return getattr(self._router, name)

    async def scan_page(self, **options):
        page = await self._router.scan_page(**options)
        self.counts.update(scan_page=1, rows=len(page.items))
        return page


class Recorder:
    """A handler that records its jobs, and fails in each job's first ``failures`` attempts."""

    def __init__(self, failures=0):
        self.failures, self.payloads = failures, []

    async def __call__(self, job):
        self.payloads.append(job.payload)
        if job.attempt <= self.failures:
            raise ValueError("no luck")
        return [Put(f"results/{job.id}", b"attempt %d" % job.attempt, if_absent=True)]


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=2) as started:
        yield started


@pytest.fixture
async def router(cluster):
    async with open_router(cluster.endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    monkeypatch.setitem(EXAMPLE, "time", Clock())
    monkeypatch.setitem(EXAMPLE, "random", Random(1))
    return EXAMPLE["time"]


@pytest.fixture
def queue():
    return Queue(uuid.uuid4().hex)


async def submit(router, queue, *payloads, delay_seconds=0):
    async def function(transaction):
        return [queue.submit(transaction, payload, delay_seconds) for payload in payloads]

    return await router.transact(function)


async def drain(router, queue, handler):
    while await queue.run_next(router, handler):
        pass


async def keys_of(router, queue):
    return [await router.count(prefix=prefix) for prefix in (queue.payloads, queue.schedule, queue.dead)]


async def stalled_worker(router, queue):
    """Return the task of a worker that has claimed a job, and an event that lets its handler return."""
    has_started, may_finish = asyncio.Event(), asyncio.Event()

    async def handler(job):
        has_started.set()
        await may_finish.wait()
        return [Put(f"results/{job.id}", b"stalled")]

    task = asyncio.create_task(queue.run_next(router, handler))
    await has_started.wait()
    return task, may_finish


async def kill(task):
    task.cancel()
    await asyncio.wait([task])


def test_the_example_is_short_enough_to_copy():
    assert len(PATH.read_text().splitlines()) <= 220


async def test_one_worker_runs_jobs_in_the_order_in_which_they_become_due(router, queue, clock):
    await submit(router, queue, b"tomorrow", delay_seconds=86_400)
    await submit(router, queue, b"soon", delay_seconds=60)
    await submit(router, queue, b"a", b"b", b"c")
    for seconds, expected in (0, [b"a", b"b", b"c"]), (59, []), (1, [b"soon"]), (86_400, [b"tomorrow"]):
        clock.seconds += seconds
        await drain(router, queue, handler := Recorder())
        assert handler.payloads == expected
    assert await keys_of(router, queue) == [0, 0, 0]


async def test_a_failed_job_is_retried_after_a_delay_that_doubles(router, queue, clock):
    (job_id,) = await submit(router, queue, b"x")
    await drain(router, queue, handler := Recorder(failures=3))
    for delay in 1, 2, 4:
        clock.seconds += delay - 0.5
        assert not await queue.run_next(router, handler)
        clock.seconds += 0.5
        assert await queue.run_next(router, handler)
    assert await router.get(f"results/{job_id}") == b"attempt 4"
    assert await keys_of(router, queue) == [0, 0, 0]


async def test_a_job_that_keeps_failing_becomes_a_dead_letter_and_can_be_revived(router, queue, clock):
    (job_id,) = await submit(router, queue, b"x")
    handler = Recorder(failures=100)
    for _ in range(ATTEMPTS_MAX + 2):
        await drain(router, queue, handler)
        clock.seconds += 3600
    assert len(handler.payloads) == ATTEMPTS_MAX
    assert await router.get(queue.dead + job_id) == b"ValueError('no luck')"
    assert await keys_of(router, queue) == [1, 0, 1]
    await queue.revive(router, job_id)
    with pytest.raises(KeyError):
        await queue.revive(router, job_id)
    await drain(router, queue, Recorder())
    assert await router.get(f"results/{job_id}") == b"attempt 1"


async def test_a_job_whose_writes_are_refused_has_failed(router, queue, clock):
    (job_id,) = await submit(router, queue, b"x")
    await router.put(f"results/{job_id}", b"taken")
    for _ in range(ATTEMPTS_MAX):
        await drain(router, queue, Recorder())
        clock.seconds += 3600
    assert b"Conflict" in await router.get(queue.dead + job_id)


async def test_a_job_that_kills_each_of_its_workers_becomes_a_dead_letter(router, queue, clock):
    (job_id,) = await submit(router, queue, b"x")
    for _ in range(ATTEMPTS_MAX):
        await kill((await stalled_worker(router, queue))[0])
        assert not await queue.run_next(router, Recorder())
        clock.seconds += CLAIM_SECONDS
    await drain(router, queue, handler := Recorder())
    assert handler.payloads == []
    assert b"the worker stopped" in await router.get(queue.dead + job_id)


async def test_a_worker_whose_job_was_taken_over_stores_no_result(router, queue, clock, monkeypatch):
    monkeypatch.setitem(EXAMPLE, "CLAIM_SECONDS", 3600)  # No renewal falls within the test.
    (job_id,) = await submit(router, queue, b"x")
    task, may_finish = await stalled_worker(router, queue)
    clock.seconds += 3600
    await drain(router, queue, Recorder())
    may_finish.set()
    await task
    assert await router.get(f"results/{job_id}") == b"attempt 2"
    assert await keys_of(router, queue) == [0, 0, 0]


async def test_a_long_job_keeps_its_claim(router, queue, clock, monkeypatch):
    monkeypatch.setitem(EXAMPLE, "CLAIM_SECONDS", 0.3)
    (job_id,) = await submit(router, queue, b"x")
    task, may_finish = await stalled_worker(router, queue)
    async with router.watch(prefix=queue.schedule) as changes:
        clock.seconds += 3600
        async for change in changes:
            if change.value is not None and change.key > queue._key(0, ""):
                break
    assert not await queue.run_next(router, Recorder())
    may_finish.set()
    await task
    assert await router.get(f"results/{job_id}") == b"stalled"


async def test_deleting_the_payload_cancels_a_job(router, queue):
    (job_id,) = await submit(router, queue, b"x")
    await router.delete(queue.payloads + job_id)
    await drain(router, queue, handler := Recorder())
    assert (handler.payloads, await keys_of(router, queue)) == ([], [0, 0, 0])


async def test_a_job_exists_once_if_its_transaction_commits_and_otherwise_not_at_all(cluster, router, queue):
    attempts = []

    def order(transaction):
        attempts.append(transaction.get("orders/1"))
        queue.submit(transaction, b"ship")
        if len(attempts) == 1:
            rival.put("orders/1", b"open")
        elif attempts[-1] == b"paid":
            raise ValueError("already paid")
        transaction.put("orders/1", b"paid")

    with blocking.open_router(cluster.endpoints) as shop, blocking.open_router(cluster.endpoints) as rival:
        shop.transact(order)
        with pytest.raises(ValueError, match="already paid"):
            shop.transact(order)
    assert attempts == [None, b"open", b"paid"]
    await drain(router, queue, handler := Recorder())
    assert handler.payloads == [b"ship"]


async def test_submitters_do_not_conflict(router, queue):
    calls, all_are_open = [], asyncio.Barrier(20)

    async def function(transaction):
        calls.append(queue.submit(transaction, b"x"))
        if len(calls) <= 20:
            await all_are_open.wait()

    await asyncio.gather(*(router.transact(function) for _ in range(20)))
    assert len(calls) == 20
    assert await keys_of(router, queue) == [20, 20, 0]


async def test_the_work_for_a_job_depends_neither_on_the_backlog_nor_on_later_jobs(router):
    async def cost(backlog, later):
        queue, counted = Queue(uuid.uuid4().hex), Counted(router)
        await submit(router, queue, *[b"x"] * later, delay_seconds=60)
        await submit(router, queue, *[b"x"] * backlog)
        for _ in range(10):
            assert await queue.run_next(counted, Recorder())
        return counted.counts

    expected = {"scan_page": 10, "rows": 10, "get": 10, "batch": 20}
    assert [await cost(10, 0), await cost(1000, 0), await cost(10, 1000)] == [expected] * 3


async def test_many_workers_run_each_job_once_with_few_conflicts(router):
    payloads, counted, handler = [b"%03d" % number for number in range(200)], Counted(router), Recorder()
    await submit(router, Queue("shared"), *payloads)
    await asyncio.gather(*(drain(counted, Queue("shared"), handler) for _ in range(8)))
    assert sorted(handler.payloads) == payloads
    assert counted.counts["scan_page"] < 3 * len(payloads), "always taking the oldest job needs several times as many"


async def test_an_idle_worker_survives_an_error_and_wakes_only_for_a_due_job(router, queue, monkeypatch):
    monkeypatch.setitem(EXAMPLE, "IDLE_SECONDS_MAX", 3600)
    is_waiting, started = asyncio.Event(), asyncio.Queue()

    class Flaky(Counted):
        async def scan_page(self, **options):
            page = await super().scan_page(**options)
            if self.counts["scan_page"] == 1:
                raise Unavailable("the cluster is down")
            if "end" not in options:
                is_waiting.set()
            return page

    async def handler(job):
        await started.put((job.payload, flaky.counts["scan_page"]))
        return []

    worker = asyncio.create_task(queue.work(flaky := Flaky(router), handler))
    await is_waiting.wait()
    await submit(router, queue, *[b"later"] * 100, delay_seconds=1800)
    await submit(router, queue, b"now")
    assert await started.get() == (b"now", 4), "one scan failed, two preceded the wait, and one found the job"
    await kill(worker)
