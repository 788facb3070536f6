"""Runs an archiver against a real cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from shardraft.archive.eras import DateClock
from shardraft.archiving import dates, files
from shardraft.archiving.archiver import Archiver, ArchiverOptions, Machinery
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.archiving.timeline import Timeline, shards_in_words
from shardraft.errors import Compacted, InvalidArgument
from shardraft.platform.clock import now_us
from shardraft.storage.backup_file import Backup, BackupFile
from shardraft_router.blocking import Router
from shardraft_router.endpoints import shown_endpoints


class ArchiveRun:
    """One run of an archiver, from ``open_archiver``."""

    def __init__(self, archiver: Archiver, open_router: Callable[[], Router]) -> None:
        self._archiver = archiver
        self._open_router = open_router

    def stop(self) -> None:
        """Make ``run`` copy once more and return. A signal handler or another thread may call this."""
        self._archiver.is_stopping = True

    def run(self) -> int | None:
        """Archive, and return the latest date that can be restored, or None if the archive needs a base.

        Raises ``Compacted`` if a single run finds that a log no longer reaches its adopted backup.
        """
        archiver = self._archiver
        with self._open_router() as router:
            # All rounds are one procedure, because the connections stay open only while a procedure runs.
            router.admin.run(archiver.run)
        options = archiver.options
        if options.once and options.adopted is not None and not archiver.is_stopping:
            _check_continued(archiver.directory.path, options.adopted)
        return archiver.copier.restorable_us or None


@contextmanager
def open_archiver(
    path: Path,
    endpoints: Sequence[str],
    open_router: Callable[[], Router],
    options: ArchiverOptions,
    log: Callable[[str], None],
    report_status: Callable[[str], None] = lambda line: None,
) -> Iterator[ArchiveRun]:
    """Lock or create the archive in ``path``. ``open_router`` must open a new router to ``endpoints`` at each call."""

    def back_up(target: Path, on_step: Callable[[object], None]) -> Backup:
        with open_router() as router:  # A router runs only one procedure that downloads.
            return router.admin.backup(BackupFile(target, on_step), on_progress=on_step)

    if options.adopted is not None:
        _check_adoptable(options.adopted)
    with closing(ArchiveDirectory(path, log)) as directory, ThreadPoolExecutor(1) as worker:
        if options.adopted is not None and not directory.is_new and not _has_base(path, options.adopted):
            raise InvalidArgument(f"{path} has an archive already, and --base begins a new one: use another directory")
        machinery = Machinery(DateClock(dates.wall_us, now_us), back_up, worker.submit, log, report_status)
        seeds = [shown_endpoints(each) for each in endpoints]  # A router knows a URL only by its masked name.
        run = ArchiveRun(Archiver(directory, seeds, options, machinery), open_router)
        try:
            yield run
        finally:
            run.stop()  # This also cancels the second thread's job.


def _check_adoptable(backup: Backup) -> None:
    path = backup.path
    if backup.is_replayed:
        raise InvalidArgument(f"{path} was replayed from an archive, so no log continues it: use another backup")
    if backup.stale is not False:
        verb = "was" if backup.stale else "does not record whether it was"
        raise InvalidArgument(f"{path} {verb} taken with --stale, so it may lack writes: use another backup")


def _has_base(directory: Path, backup: Backup) -> bool:
    return any(files.read_base(path).digest == backup.digest for path in files.base_paths(directory))


def _check_continued(directory: Path, backup: Backup) -> None:
    """Raise ``Compacted`` unless the segments continue ``backup``. An earlier run may have found the gap."""
    for chain in Timeline(directory).chains:
        if chain.base.digest != backup.digest:
            continue
        broken = chain.incomplete_shards(max(chain.start_us, chain.reach_us))
        if len(broken) == len(chain.indexes):
            raise Compacted(
                f"the hosts' logs no longer reach back to {backup.path}: revert from this backup, or use a newer one "
                "and a new directory"
            )
        if broken:
            raise Compacted(
                f"the logs of {shards_in_words(broken)} no longer reach back to {backup.path}: history and revert "
                f"--undelete can read the other shards from {directory}; revert the remaining keys from the backup"
            )
