"""How the workers of ``examples/job_queue.py`` choose jobs, on an imitated store."""

import runpy
import sys
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace, coroutine

from shardraft_router import Conflict
from tests.rules import ROOT

EXAMPLE = runpy.run_path(str(ROOT / "examples/job_queue.py"))["work"].__globals__
JOBS, CLAIMS = EXAMPLE["JOBS"], EXAMPLE["CLAIMS"]


@coroutine
def round_trip():
    yield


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
        submissions = [SimpleNamespace(key=JOBS + b"%08d" % number, value=b"") for number in range(jobs)]
        self._log, self._later = submissions[:backlog], submissions[backlog:]

    @asynccontextmanager
    async def follow(self, **_):
        yield Changes(self._log)

    async def run_job(self, job, _seconds):
        self.claims += 1
        await round_trip()
        if (number := int(job.key.removeprefix(JOBS))) in self.started:
            raise Conflict(found_revision=1)
        self.started.append(number)
        claim = job.key.replace(JOBS, CLAIMS)
        self._log.append(SimpleNamespace(key=claim, value=b""))
        await round_trip()
        self._log += [SimpleNamespace(key=key, value=None) for key in (job.key, claim)]
        if self._later:
            self._log.append(self._later.pop(0))


def drain(queue, workers):
    """Interleave the workers' round trips in a seeded order, until no changes are left."""
    random = Random(1)
    EXAMPLE.update(run_job=Queue.run_job, random=random)
    running = [EXAMPLE["work"](queue, 0) for _ in range(workers)]
    while running:
        worker = random.choice(running)
        try:
            worker.send(None)
        except StopIteration:
            running.remove(worker)
    return queue


def test_one_worker_takes_the_jobs_in_order():
    assert drain(Queue(jobs=20, backlog=10), workers=1).started == list(range(20))


def test_many_workers_rarely_conflict_and_do_not_starve_old_jobs():
    queue = drain(Queue(jobs=400, backlog=150), workers=16)
    assert sorted(queue.started) == list(range(400))
    assert queue.claims < 1.5 * 400
    assert max(position - number for position, number in enumerate(queue.started)) < EXAMPLE["WINDOW_JOBS_MAX"]


def test_a_job_takes_no_more_steps_with_a_longer_backlog():
    def steps_per_job(jobs):
        steps, tracer = [], sys.gettrace()

        def count(frame, *_):
            steps.append(None)
            return count if frame.f_globals is EXAMPLE else None

        sys.settrace(count)
        try:
            drain(Queue(jobs, backlog=jobs), workers=1)
        finally:
            sys.settrace(tracer)
        return len(steps) / jobs

    assert steps_per_job(500) < 1.2 * steps_per_job(20)


def test_a_job_whose_claim_has_expired_is_chosen_again():
    backlog = EXAMPLE["Backlog"]()
    for key, value, expected in (JOBS, b"", 7), (CLAIMS, b"", None), (CLAIMS, None, 7), (JOBS, None, None):
        backlog.apply(SimpleNamespace(key=key + b"00000007", value=value))
        assert backlog.choose(1) == expected
