"""Disk threads run jobs in order, deliver results on the main loop, halt after a failure, and stop with a timeout."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable

import pytest
import trio

from shardraft.server import disk
from shardraft.server.disk import CallSoon, DiskThread

pytestmark = pytest.mark.trio


def unreached(_: BaseException) -> None:
    raise AssertionError("no job failed")


def soon() -> CallSoon:
    return trio.lowlevel.current_trio_token().run_sync_soon


async def test_jobs_run_in_order_and_their_results_reach_the_loop_in_order() -> None:
    done: list[int] = []
    loop = threading.get_ident()
    thread = DiskThread("disk", unreached, soon())

    def job(number: int) -> Callable[[], None]:
        assert threading.get_ident() != loop
        return lambda: done.append(number) if threading.get_ident() == loop else None

    for number in range(100):
        thread.submit(lambda number=number: job(number))
    assert await thread.stop()
    await trio.testing.wait_all_tasks_blocked()
    assert done == list(range(100))


async def test_niceness_applies_only_to_the_thread_that_requests_it() -> None:
    found: list[int] = []

    def job() -> Callable[[], None]:
        found.append(os.getpriority(os.PRIO_PROCESS, 0))
        return lambda: None

    before = os.getpriority(os.PRIO_PROCESS, 0)
    for niceness in (0, 3):
        thread = DiskThread("disk", unreached, soon(), niceness=niceness)
        thread.submit(job)
        assert await thread.stop()
    assert found == [before, min(before + 3, 19)]
    assert os.getpriority(os.PRIO_PROCESS, 0) == before


async def test_no_job_runs_after_a_failure() -> None:
    failures: list[BaseException] = []
    ran: list[int] = []
    failed = trio.Event()

    def on_failure(error: BaseException) -> None:
        failures.append(error)
        failed.set()

    thread = DiskThread("disk", on_failure, soon())

    def fail() -> Callable[[], None]:
        raise OSError("no more")

    thread.submit(fail)
    thread.submit(lambda: lambda: ran.append(1))
    await failed.wait()
    assert await thread.stop()
    assert [str(error) for error in failures] == ["no more"]
    assert ran == []


async def test_a_disk_that_hangs_does_not_keep_the_process_from_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "STOP_SECONDS_MAX", 0.01)
    answers = threading.Event()
    thread = DiskThread("disk", unreached, soon())
    thread.submit(lambda: answers.wait() and (lambda: None))
    assert not await thread.stop()
    answers.set()


async def test_idle_work_runs_until_it_is_done_or_a_job_arrives() -> None:
    steps: list[str] = []
    rested, went_on = trio.Event(), threading.Event()
    call_soon = soon()

    def when_idle() -> bool:
        steps.append("rest")
        if steps.count("rest") == 2:
            call_soon(rested.set)
            went_on.wait()
        return len(steps) < 5

    thread = DiskThread("disk", unreached, call_soon, when_idle=when_idle, idle_seconds=0.001)
    await rested.wait()
    done = trio.Event()
    thread.submit(lambda: steps.append("job") or done.set)  # type: ignore[func-returns-value]
    went_on.set()
    await done.wait()
    assert steps[:3] == ["rest", "rest", "job"], "a job waits for no more than one piece"
    assert await thread.stop()


async def test_idle_work_is_followed_by_a_long_pause_that_a_job_interrupts() -> None:
    """The pause leaves the CPU to other threads and processes."""
    times = itertools.count(step=1000)
    pieces: list[str] = []
    rested = trio.Event()
    call_soon = soon()

    def when_idle() -> bool:
        pieces.append("rest")
        call_soon(rested.set)
        return True

    def clock() -> float:
        return next(times)  # Each step of idle work seems to take 1,000 s, so the pause lasts hours.

    thread = DiskThread("disk", unreached, call_soon, when_idle=when_idle, idle_seconds=0.001, clock=clock)
    await rested.wait()
    done = trio.Event()

    def job():
        pieces.append("job")
        return done.set

    thread.submit(job)
    await done.wait()
    assert await thread.stop()
    # After the job the thread may become idle again before it is stopped, so later pieces prove nothing.
    assert pieces[:2] == ["rest", "job"]


async def test_an_error_in_idle_work_is_a_disk_failure() -> None:
    failures: list[BaseException] = []
    failed = trio.Event()

    def when_idle() -> bool:
        raise OSError("no more")

    def on_failure(error: BaseException) -> None:
        failures.append(error)
        failed.set()

    thread = DiskThread("disk", on_failure, soon(), when_idle=when_idle, idle_seconds=0.001)
    await failed.wait()
    assert await thread.stop()
    assert [str(error) for error in failures] == ["no more"]
