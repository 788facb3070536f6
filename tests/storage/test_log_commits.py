"""``LogCommits`` joins batches into blocks, spaces them, runs jobs exclusively, reports in order and stops on
errors.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.storage.log.blocks import Block
from shardraft.storage.log.commits import SPACING_US, Job, LogCommits, nothing
from shardraft.storage.log.segment import PlacedBlock, Segment
from shardraft.storage.log.writers import WRITES_MAX
from shardraft.types import NEVER_US

LARGE = LogBatch(compactions=((9, 9, 9),))
"""A batch that the fake store refuses on the main loop, so that it must be committed on the log thread."""


def a_batch(number: int) -> LogBatch:
    return LogBatch(compactions=((1, number, 1),))


class Disk:
    """A fake store, writer and log thread that the test steps by hand. ``did`` records the calls that they receive."""

    def __init__(self, segment: Segment) -> None:
        self.segment = segment
        self.did: list[str] = []
        self.finished: list[int] = []
        self.jobs: list[Job] = []
        self.in_flight = 0
        self.committed: list[int] = []
        self.failures: list[str] = []
        self.now_us = 1_000_000
        self.removal: Callable[[], None] | None = None
        self.preparations: list[str] = []
        self.is_unneeded = False
        self.refusal: Exception | None = None
        self.end_refusal: Exception | None = None
        self.commits = LogCommits(
            self, self, self.jobs.append, self.committed.extend, self._failed, clock=lambda: self.now_us
        )

    def _failed(self, error: BaseException) -> None:
        self.failures.append(str(error))

    def begin_commit(self, batches: list[LogBatch]) -> PlacedBlock | None:
        if self.refusal is not None:
            raise self.refusal
        if LARGE in batches:
            return None
        self.did.append(f"begin {len(batches)}")
        return self.segment.place(Block())

    def end_commit(self, placed: PlacedBlock) -> Callable[[], None] | None:
        if self.end_refusal is not None:
            raise self.end_refusal
        self.segment.mark_durable(placed)
        return self.removal

    def fail_commit(self, error: OSError) -> StorageError:
        return StorageError(f"the disk said {error}")

    def prepare_log(self) -> Callable[[], None] | None:
        left = self.preparations.pop(0) if self.preparations else None
        return None if left is None else lambda: self.did.append(left)

    def has_unneeded_log(self) -> bool:
        return self.is_unneeded

    def commit_log(self, batches: list[LogBatch]) -> None:
        self.did.append(f"commit {len(batches)}")

    def fileno(self) -> int:
        raise AssertionError("the loop polls it, not the commits")

    def write(self, fd: int, parts: tuple[bytes, ...], at: int, /) -> None:
        assert self.in_flight < WRITES_MAX
        self.in_flight += 1

    def take_finished(self) -> list[int]:
        finished, self.finished = self.finished, []
        return finished

    def stop(self, seconds: float, /) -> bool:
        raise AssertionError("the driver stops it")

    def finish(self, *errors: int) -> None:
        """Finish the oldest writes with these results (0 or an errno), and notify ``LogCommits``."""
        self.in_flight -= len(errors)
        self.finished += errors
        self.commits.poll_writer()

    def run_job(self) -> None:
        self.jobs.pop(0)()()


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    segment = Segment.create(tmp_path, 1, 1 << 20)
    segment.prepare()
    return Disk(segment)


def test_a_block_is_begun_at_once_and_reported_when_it_is_durable(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    assert disk.did == ["begin 1"]
    assert disk.committed == []
    disk.finish(0)
    assert disk.committed == [1]


def test_batches_that_arrive_during_a_write_share_the_next_block(disk: Disk) -> None:
    for number in range(1, 6):
        disk.commits.commit(number, a_batch(number))
    assert disk.did == ["begin 1"]
    disk.finish(0)
    assert disk.did == ["begin 1", "begin 4"]
    disk.finish(0)
    assert disk.committed == [1, 2, 3, 4, 5]


def test_a_second_block_starts_after_the_spacing_while_the_first_is_in_flight(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    begun_us = disk.now_us
    disk.now_us += SPACING_US - 1
    disk.commits.commit(2, a_batch(2))
    assert disk.did == ["begin 1"]
    assert disk.commits.due_us == begun_us + SPACING_US
    disk.now_us += 1
    disk.commits.advance()
    assert disk.did == ["begin 1", "begin 1"]
    assert disk.commits.due_us == NEVER_US
    disk.finish(0, 0)
    assert disk.committed == [1, 2]


def test_blocks_in_flight_never_exceed_the_writers_limit(disk: Disk) -> None:
    for number in range(1, WRITES_MAX + 4):
        disk.commits.commit(number, a_batch(number))
        disk.now_us += SPACING_US
    assert disk.did == ["begin 1"] * WRITES_MAX
    disk.finish(0)
    assert disk.did[WRITES_MAX:] == ["begin 3"]
    disk.finish(*[0] * WRITES_MAX)
    assert disk.committed == list(range(1, WRITES_MAX + 4))


def test_a_job_runs_exclusively_after_all_earlier_batches(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    disk.commits.submit(lambda: lambda: disk.did.append("job"))
    disk.commits.commit(2, a_batch(2))
    disk.now_us += 10 * SPACING_US
    disk.commits.advance()
    assert disk.jobs == []
    disk.finish(0)
    assert disk.did == ["begin 1"], "nothing is begun while the thread may be at work"
    disk.run_job()
    assert disk.did == ["begin 1", "job", "begin 1"]
    disk.finish(0)
    assert disk.committed == [1, 2]


def test_a_batch_refused_on_the_loop_runs_on_the_thread_once_no_block_is_in_flight(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    disk.commits.commit(2, LARGE)
    disk.now_us += SPACING_US
    disk.commits.commit(3, a_batch(3))
    disk.commits.advance()
    assert disk.jobs == []
    disk.finish(0)
    assert disk.committed == [1]
    disk.commits.commit(4, a_batch(4))
    disk.run_job()
    assert disk.did == ["begin 1", "commit 2", "begin 1"]
    disk.finish(0)
    assert disk.committed == [1, 2, 3, 4]


def test_an_empty_batch_is_reported_together_with_the_preceding_block(disk: Disk) -> None:
    disk.commits.commit(1, LogBatch())
    assert disk.committed == [1]
    disk.commits.commit(2, a_batch(2))
    disk.now_us += SPACING_US
    disk.commits.commit(3, LogBatch())
    assert disk.did == ["begin 1"]
    assert disk.committed == [1]
    disk.finish(0)
    assert disk.committed == [1, 2, 3]


def test_after_a_failed_write_nothing_is_reported_or_begun_any_more(disk: Disk) -> None:
    for number in range(1, 4):
        disk.commits.commit(number, a_batch(number))
        disk.now_us += SPACING_US
    disk.finish(0, 5, 0)
    assert disk.committed == [1]
    assert disk.failures == ["the disk said [Errno 5] Input/output error"]
    disk.commits.commit(4, a_batch(4))
    disk.commits.submit(lambda: nothing)
    disk.finish(0)
    assert disk.did == ["begin 1"] * 3
    assert disk.jobs == []
    assert disk.committed == [1]
    assert len(disk.failures) == 1


def test_an_error_while_building_a_block_is_fatal(disk: Disk) -> None:
    disk.refusal = StorageError("no")
    disk.commits.commit(1, a_batch(1))
    disk.commits.commit(2, a_batch(2))
    assert disk.failures == ["no"]
    assert disk.committed == []


def test_a_failure_on_the_log_thread_is_reported_once(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    disk.commits.commit(2, a_batch(2))
    disk.end_refusal = StorageError("it cannot be deleted")
    disk.finish(0)
    assert disk.failures == ["it cannot be deleted"]
    assert disk.committed == [1], "that block is durable all the same"
    disk.commits.commit(3, a_batch(3))
    assert disk.did == ["begin 1"]
    assert len(disk.failures) == 1


def test_released_segments_are_deleted_on_the_thread_without_delaying_commits(disk: Disk) -> None:
    disk.removal = lambda: disk.did.append("removed")
    disk.commits.commit(1, a_batch(1))
    disk.commits.commit(2, a_batch(2))
    disk.finish(0)
    assert disk.did == ["begin 1", "begin 1"]
    disk.run_job()
    assert disk.did[-1] == "removed"


def test_background_steps_run_one_at_a_time_alongside_commits(disk: Disk) -> None:
    disk.preparations = ["first", "second"]
    disk.commits.commit(1, LARGE)
    disk.run_job()
    disk.commits.commit(2, a_batch(2))
    disk.run_job()
    assert disk.did == ["commit 1", "begin 1", "first"]
    disk.run_job()
    assert disk.did[-1] == "second"
    assert disk.jobs == []


def test_an_idle_log_writes_an_empty_commit_to_release_unneeded_segments(disk: Disk) -> None:
    disk.commits.commit(1, a_batch(1))
    disk.is_unneeded = True
    disk.commits.commit(2, a_batch(2))
    assert disk.did == ["begin 1"]
    disk.finish(0)
    assert disk.did == ["begin 1", "begin 1"]
    disk.finish(0)
    assert disk.did == ["begin 1", "begin 1", "begin 0"]
    disk.is_unneeded = False
    disk.finish(0)
    assert disk.committed == [1, 2]
    assert disk.did == ["begin 1", "begin 1", "begin 0"]


def test_a_learners_batch_is_delayed_and_later_batches_do_not_extend_the_delay(disk: Disk) -> None:
    commits = LogCommits(disk, disk, disk.jobs.append, disk.committed.extend, disk._failed, lambda: disk.now_us, 3_000)
    disk.commits, due_us = commits, disk.now_us + 3_000
    for number in (1, 2):
        commits.commit(number, a_batch(number))
        assert (disk.did, commits.due_us) == ([], due_us)
        disk.now_us += 1_500
    commits.advance()
    assert (disk.did, disk.committed, commits.due_us) == (["begin 2"], [], NEVER_US)
    disk.finish(0)
    assert disk.committed == [1, 2]
