"""How the workers of ``examples/job_queue.py`` choose jobs, on an imitated store and a simulated clock."""

import runpy
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import trio
import trio.testing

from shardraft_router import Conflict
from tests.rules import ROOT

EXAMPLE = runpy.run_path(str(ROOT / "examples/job_queue.py"))["work"].__globals__
JOBS, CLAIMS = EXAMPLE["JOBS"], EXAMPLE["CLAIMS"]


class Changes:
    def __init__(self, log):
        self._log, self._taken = log, 0

    async def __aiter__(self):
        while self._taken < len(self._log):
            self._taken += 1
            yield self._log[self._taken - 1]

    def take(self):
        changes, self._taken = self._log[self._taken :], len(self._log)
        return changes


class Queue:
    """A new job arrives for each finished one, so that the oldest job always competes with ``backlog`` newer ones."""

    def __init__(self, jobs, backlog):
        self.claims, self.started = 0, []
        self._random = Random(1)
        submissions = [SimpleNamespace(key=JOBS + b"%08d" % number, value=b"") for number in range(jobs)]
        self._log, self._later = submissions[:backlog], submissions[backlog:]

    @asynccontextmanager
    async def follow(self, **_):
        yield Changes(self._log)

    async def run_job(self, job, _seconds):
        self.claims += 1
        await trio.sleep(self._random.uniform(1, 2))
        if (number := int(job.key.removeprefix(JOBS))) in self.started:
            raise Conflict(found_revision=1)
        self.started.append(number)
        claim = job.key.replace(JOBS, CLAIMS)
        self._log.append(SimpleNamespace(key=claim, value=b""))
        await trio.sleep(self._random.uniform(1, 2))
        self._log += [SimpleNamespace(key=key, value=None) for key in (job.key, claim)]
        if self._later:
            self._log.append(self._later.pop(0))


def drain(queue, workers):
    async def run_workers():
        async with trio.open_nursery() as nursery:
            for worker in range(workers):
                nursery.start_soon(EXAMPLE["work"], queue, 0)
                await trio.sleep(worker / 1000)  # trio would start simultaneous tasks in a random order.

    EXAMPLE.update(run_job=Queue.run_job, random=Random(2))
    trio.run(run_workers, clock=trio.testing.MockClock(autojump_threshold=0))
    return queue


def test_one_worker_takes_the_jobs_in_order():
    assert drain(Queue(jobs=20, backlog=10), workers=1).started == list(range(20))


def test_many_workers_rarely_conflict_and_do_not_starve_old_jobs():
    queue = drain(Queue(jobs=400, backlog=150), workers=16)
    assert sorted(queue.started) == list(range(400))
    assert queue.claims < 1.5 * 400
    assert max(position - number for position, number in enumerate(queue.started)) < EXAMPLE["WINDOW_JOBS_MAX"]
