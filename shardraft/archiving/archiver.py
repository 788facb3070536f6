"""The archiver's main loop: a round of copying each second, while a second thread takes bases and tidies up.

The loop is a procedure, and gets its clock and its thread from ``Machinery``, so it also runs in simulated time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from shardraft.admin.procedure import (
    Procedure,
    Progress,
    Sleep,
    invoke,
    known_founding_id,
    known_map,
    new_deadline,
    now,
)
from shardraft.archive.copying import Copier
from shardraft.archive.eras import STEP_US_MAX, DateClock, jump_while_stopped
from shardraft.archive.schedule import ROUND_INTERVAL_US, Backlog, JobSchedule
from shardraft.archive.segments import Base, Segment
from shardraft.archive.states import ARCHIVING, CATCHING_UP, RETRYING, STRANDED, base_progress, status_line
from shardraft.archiving import files
from shardraft.archiving.dates import format_time
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.errors import Conflict, PermissionDenied, ShardraftError, StorageError, Unavailable
from shardraft.reporting import duration_in_words, line_of, size_in_words
from shardraft.requests.error_texts import is_cluster_mismatch
from shardraft.storage.backup_file import Backup

_POLL_US: Final = 100_000
_MTIME_STEP_US: Final = 2_000_000
"""File systems and copying tools may round a file's modification time down by this much."""


@attrs.frozen(slots=True)
class ArchiverOptions:
    keep_us: int | None = None
    """How far back the archive must reach. None stands for what the directory remembers."""
    once: bool = False
    """End when all is copied, and raise the errors that a continuous archiver would outlast."""
    adopted: Backup | None = None
    """An earlier backup with which a new archive begins."""


@attrs.frozen(slots=True)
class Machinery:
    """What an archiver needs from its process, besides the effects of a procedure."""

    clock: DateClock
    back_up: Callable[[Path, Callable[[object], None]], Backup]
    """Writes a backup of the cluster to a path. It calls its second argument often, which may raise to cancel it."""
    submit: Callable[[Callable[[], Backup | None]], Future[Backup | None]]
    """Runs a job in the second thread."""
    log: Callable[[str], None]
    report_status: Callable[[str], None] = lambda line: None
    """Receives a line of ``archive.states`` after each round."""


class Archiver:
    """Archives one cluster into ``directory``."""

    def __init__(
        self, directory: ArchiveDirectory, endpoints: Sequence[str], options: ArchiverOptions, machinery: Machinery
    ) -> None:
        self.copier = Copier(endpoints, machinery.clock, directory.positions, directory.base, reports_lag=False)
        self.directory = directory
        self.options = options
        self.is_stopping = False
        """Set this to make ``run`` copy once more and return."""
        self._machinery = machinery
        self._clock = machinery.clock
        self._log = machinery.log
        # A single run by hand must not shorten an archive that another program lets grow.
        self._deletes_history = options.keep_us is not None or not options.once
        self._keep_us = directory.settle_keep(options.keep_us, records_span=self._deletes_history)
        self._schedule = JobSchedule(self._keep_us, once=options.once)
        self._backlog = Backlog()
        self._job: Future[Backup | None] | None = None
        self._adopted = options.adopted if directory.is_new else None
        self._is_disk_refusing = False
        self._has_checked_clock = False
        self._has_copied = False
        self._rounds = 0
        self._base_bytes = 0
        """The bytes that the running job has copied of a base."""

    def run(self) -> Procedure[None]:
        problem, finished_rounds, final_rounds = "", 0, 0
        deadline_us = yield from new_deadline()
        # It takes two rounds to end: the second moves the archive's end beyond the dates of the first one's entries.
        while not (self.options.once and finished_rounds == 2):
            began_us = yield from now()
            final_rounds += self.is_stopping
            try:
                yield from self._round()
            except (ShardraftError, OSError) as error:
                if isinstance(error, ShardraftError) and is_cluster_mismatch(error):
                    raise self._of_another_cluster(self.directory.path) from error
                is_late = self.options.once and not self.copier.is_behind and (yield from now()) >= deadline_us
                if is_late or self._is_fatal(error) or (final_rounds and self._is_disk_refusing):
                    raise
                if line_of(error) != problem:
                    problem = line_of(error)
                    self._log(f"warning: {problem}; retrying")
                finished_rounds = 0
            else:
                if problem:
                    self._log("all shards are being archived again")
                problem, deadline_us = "", (yield from new_deadline())
                finished_rounds = 0 if self.copier.is_behind or self._is_waiting() else finished_rounds + 1
            is_behind = self.copier.is_behind or self.copier.needs_base
            detail = problem or (base_progress(self._base_bytes) if self._base_bytes else "")
            self._report(RETRYING if problem else CATCHING_UP if is_behind else ARCHIVING, detail)
            if final_rounds >= (1 if problem else 2):
                return
            yield from self._collect_job()
            yield from self._start_job()
            yield from self._pause(began_us + ROUND_INTERVAL_US, is_failing=bool(problem))

    def _is_fatal(self, error: Exception) -> bool:
        is_disk_error = not isinstance(error, ShardraftError)
        return isinstance(error, Conflict | PermissionDenied) or (self.options.once and is_disk_error)

    def _is_waiting(self) -> bool:
        """Return whether a single run must wait: for a job, for a base, or for a clock that was set back a little."""
        if self.copier.is_expected and not self.copier.reportable_us:
            return True  # The run would otherwise end without a report.
        return self._job is not None or self.copier.needs_base or self._clock() < self.copier.complete_us

    def _pause(self, until_us: int, *, is_failing: bool) -> Procedure[None]:
        if self.copier.is_behind and not self._is_disk_refusing:
            return
        while not self.is_stopping and (left_us := until_us - (yield from now())) > 0:
            if self._job is not None and self._job.done():
                return
            if self.options.once and not (is_failing or self._is_waiting()):
                return
            yield Sleep(left_us if self._job is None else min(left_us, _POLL_US))

    def _round(self) -> Procedure[None]:
        """Copy new entries, and store them if that is due. Raises a failed shard's error."""
        copier = self.copier
        if self._is_disk_refusing:  # Further rounds would fill the memory.
            yield from self._store()
        yield from self._check_cluster()
        yield from self._check_clock()
        if self._adopted is not None:
            yield from self._adopt(self._adopted)
        yield from self._check_files()
        complete_us = copier.complete_us
        try:
            self._backlog.add((yield from copier.copy_round()))
        except ShardraftError:
            yield from self._store()  # Nothing may follow for a long time.
            raise
        self._has_copied = True
        if complete_us and copier.needs_base:
            self._log(
                f"warning: the archive has a gap after {format_time(complete_us)}, because a log was compacted, a "
                "shard was recovered, or the session limits changed; taking a new base"
            )
        if self.options.once or self.is_stopping or self._backlog.is_due((yield from now())):
            yield from self._store()
        if copier.failures:
            shard = min(copier.failures)
            others = f" and {len(copier.failures) - 1} more" if len(copier.failures) > 1 else ""
            raise Unavailable(f"cannot archive shard {shard}{others} ({line_of(copier.failures[shard])})")

    def _store(self) -> Procedure[None]:
        while self._backlog.segments:
            segment = self._backlog.segments[0]
            try:
                yield from invoke(self.directory.append, segment, self._clock())
            except OSError as error:
                self._is_disk_refusing = True
                raise OSError(f"{self.directory.path} cannot be written ({error.strerror})") from error
            self._backlog.pop_stored((yield from now()))
            self.copier.stored = segment.positions
        self._is_disk_refusing = False

    def _check_cluster(self) -> Procedure[None]:
        """Refuse another cluster. One that was founded again with the same options differs only in its founding id."""
        cluster_id = (yield from known_map((yield from new_deadline()))).cluster_id
        founding_id = yield from known_founding_id()
        directory, adopted = self.directory, self.options.adopted
        known = [(directory.path, directory.cluster_id or cluster_id, directory.founding_id)]
        known += [(adopted.path, adopted.shard_map.cluster_id, adopted.founding_id)] if adopted else []
        for path, its_cluster_id, its_founding_id in known:
            if its_cluster_id == cluster_id and its_founding_id and not founding_id:
                raise Unavailable(f"the hosts report no founding id, so {path} may belong to another cluster")
            if its_cluster_id != cluster_id or its_founding_id not in (b"", founding_id):
                raise self._of_another_cluster(path)
        directory.cluster_id, directory.founding_id = cluster_id, founding_id

    def _check_clock(self) -> Procedure[None]:
        """Follow the time of day, and begin a new era if it has jumped."""
        clock, copier = self._clock, self.copier
        latest_us = max(self.directory.latest_us, copier.latest_us)
        jump_us = 0
        if not self._has_checked_clock and copier.positions:
            gain = yield from copier.measure_clock_gain()
            jump_us = jump_while_stopped(self.directory.eras, latest_us, clock(), gain)
        change_us = clock.change_us()
        jump_us += change_us
        if abs(jump_us) <= STEP_US_MAX:  # Small steps back can add up.
            jump_us = min(0, clock() + change_us - latest_us)
        if abs(jump_us) > STEP_US_MAX:
            yield from self._store()  # These segments have the dates of the era that ends.
        clock.adjust(change_us)
        self._has_checked_clock = True
        # After a single run the lag would grow without end, and raise the alert about a stopped archiver.
        # With a declared lag, that is intended: the next run must come in time.
        copier.reports_lag = not self.options.once or copier.is_expected
        if abs(jump_us) > STEP_US_MAX:
            yield from self._begin_era(jump_us)

    def _begin_era(self, jump_us: int) -> Procedure[None]:
        self._log(
            f"warning: this machine's clock has jumped {'forward' if jump_us > 0 else 'back'} by "
            f"{duration_in_words(abs(jump_us) // 1000)}, so the archive has a gap; taking a new base"
        )
        self.directory.begin_era(self._clock(), jump_us)
        self.copier.restart_dates(jump_us)
        self._backlog = Backlog()
        if self.copier.positions:  # Readers must learn of the jump even if the cluster is unavailable from now on.
            self._backlog.add(Segment(tuple(self.copier.positions.values()), ()))
            yield from self._store()

    def _check_files(self) -> Procedure[None]:
        if self.copier.base is None:
            return
        find_problem = partial(self.directory.current.find_problem, (yield from now()), scrubs=not self.options.once)
        problem = yield from invoke(find_problem)
        if problem is not None:
            self.directory.warn_of_break(problem)
            self.copier.base = None

    def _adopt(self, backup: Backup) -> Procedure[None]:
        """Begin the archive with an earlier backup, which does not record when it ended."""
        yield from self.copier.find_leaders()
        states = [each.state for each in backup.shards]
        ended_us = logged_us = self.copier.newest_date(states)
        written_us = backup.path.stat().st_mtime_ns // 1000 + _MTIME_STEP_US
        if written_us >= backup.taken_us:
            ended_us = self.copier.newest_date(states, written_us)
        base = self._describe(backup, backup.taken_us, ended_us)
        try:
            yield from invoke(self.directory.adopt, backup.path, base)
        except OSError as error:
            raise OSError(f"cannot copy {backup.path} to {self.directory.path} ({error.strerror})") from error
        self._adopted = None
        self.copier.use_base(base)
        self._log(f"adopted {backup.path} as a base, valid from {format_time(base.valid_us)}")
        if base.valid_us < logged_us:
            self._log(
                "warning: after a restart or an election, that time relies on the file's modification time; if that is "
                f"too early, the base may have changes up to {format_time(logged_us)}"
            )

    def _start_job(self) -> Procedure[None]:
        if self._job is not None or self.is_stopping or not self._has_copied:
            return
        copier, date_us = self.copier, self._clock()
        is_healthy = not self._is_disk_refusing and not any(
            each.shard in copier.failures for each in copier.shard_map.shards
        )
        usable = None if copier.needs_base else copier.base
        if is_healthy and self._schedule.starts_base((yield from now()), date_us, usable):
            target = files.backup_path(self.directory.new_base_path(date_us))
            self._job = self._machinery.submit(partial(self._machinery.back_up, target, self._base_advanced))
        elif self._schedule.starts_tidying(date_us):
            keep_us = self._keep_us if self._deletes_history else None
            tidy = partial(self.directory.tidy, date_us, keep_us, self._check_stopping, self.directory.eras)
            self._job = self._machinery.submit(tidy)

    def _collect_job(self) -> Procedure[None]:
        if self._job is None or not self._job.done():
            return
        job, self._job, self._base_bytes = self._job, None, 0
        try:
            backup = job.result()
            if backup is not None:
                yield from self._store_base(backup)
        except CancelledError:
            pass
        except (ShardraftError, StorageError, OSError) as error:
            if self.options.once:
                raise
            self._log(f"warning: cannot take a base or tidy {self.directory.path} ({line_of(error)}); retrying later")

    def _store_base(self, backup: Backup) -> Procedure[None]:
        directory, path = self.directory, backup.path.with_suffix(".base")
        era, taken_us = files.first_of(path)
        if era != directory.eras[-1].number:
            yield from invoke(directory.delete, backup.path, "the clock jumped while it was taken")
            return
        base = self._describe(backup, taken_us, self._clock())
        try:
            if base.cluster_id != directory.cluster_id or directory.founding_id not in (b"", base.founding_id):
                raise Conflict("the endpoints now lead to another cluster")
            yield from invoke(directory.add_base, path, base)
        except (Conflict, OSError):
            yield from invoke(directory.delete, backup.path, "it could not be made a base")
            raise
        self.copier.use_base(base)
        self._backlog.await_base(base)
        self._schedule.base_stored()
        self._log(f"took a base of {size_in_words(backup.size_bytes)}, valid from {format_time(base.valid_us)}")

    def _describe(self, backup: Backup, taken_us: int, ended_us: int) -> Base:
        states = [each.state for each in backup.shards]
        cluster_id = backup.shard_map.cluster_id
        base = self.copier.describe_base(cluster_id, backup.founding_id, taken_us, states, backup.digest, ended_us)
        return attrs.evolve(base, eras=self.directory.eras)

    def _base_advanced(self, progress: object) -> None:
        if isinstance(progress, Progress):
            self._base_bytes += progress.size_bytes
        self._check_stopping(progress)

    def _check_stopping(self, progress: object) -> None:
        if self.is_stopping:
            raise CancelledError

    def _report(self, state: str, problem: str) -> None:
        self._rounds += 1
        self._machinery.report_status(status_line(state, self._rounds, problem))

    def _of_another_cluster(self, path: Path) -> Conflict:
        """Report that ``path`` is stranded, and return the error that ends the archiver."""
        problem = f"{path} belongs to another cluster"
        self._report(STRANDED, problem)
        return Conflict(f"{problem}: check --endpoint; a new or restored cluster needs a new archive")
