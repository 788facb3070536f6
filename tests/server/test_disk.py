"""Disk threads run jobs in order, deliver results on the main loop, halt after a failure, and stop with a timeout."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest
import trio

from shardraft.server.loop import disk
from shardraft.server.loop.disk import CallSoon, DiskThread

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


async def test_a_running_job_sees_whether_others_are_queued() -> None:
    seen: list[bool] = []
    thread, finished = DiskThread("disk", unreached, soon()), trio.Event()

    def job() -> Callable[[], None]:
        seen.append(thread.has_queued_jobs)
        thread.submit(lambda: finished.set)
        seen.append(thread.has_queued_jobs)
        return lambda: None

    thread.submit(job)
    await finished.wait()
    assert await thread.stop()
    assert seen == [False, True]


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


async def test_maintenance_runs_when_it_is_due_although_jobs_are_waiting() -> None:
    steps: list[str] = []
    submitted = threading.Event()

    def maintain() -> float:
        submitted.wait()
        steps.append("maintain")
        return 2000

    thread = DiskThread("disk", unreached, soon(), maintain=maintain, clock=lambda: 1000 * steps.count("job"))
    for _ in range(3):
        thread.submit(lambda: steps.append("job") or (lambda: None))
    submitted.set()
    assert await thread.stop()
    assert steps == ["maintain", "job", "job", "maintain", "job"]


async def test_maintenance_continues_without_jobs() -> None:
    waits, done, call_soon = [1000, 0, 0.001], trio.Event(), soon()

    def maintain() -> float:
        if len(waits) == 1:
            call_soon(done.set)
        return waits.pop()

    thread = DiskThread("disk", unreached, call_soon, maintain=maintain)
    await done.wait()
    assert await thread.stop()


async def test_an_error_in_maintenance_is_a_disk_failure() -> None:
    failures: list[BaseException] = []
    failed = trio.Event()

    def maintain() -> float:
        raise OSError("no more")

    def on_failure(error: BaseException) -> None:
        failures.append(error)
        failed.set()

    thread = DiskThread("disk", on_failure, soon(), maintain=maintain)
    await failed.wait()
    assert await thread.stop()
    assert [str(error) for error in failures] == ["no more"]
