"""An archive's directory as its one archiver sees it: resuming, adding files, merging segments, deleting old files.

Every step leaves a valid archive if the process is killed. Methods raise ``OSError`` and ``StorageError``.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import BinaryIO, Final

import attrs

from shardraft.archive.eras import FIRST_ERAS, Era
from shardraft.archive.retention import KEEP_US_DEFAULT, inferred_keep_us
from shardraft.archive.segments import HOUR_US, Base, Position, Segment
from shardraft.archiving import files
from shardraft.archiving.files import SegmentFile, unreadable
from shardraft.archiving.integrity import CurrentFiles, check_trailer
from shardraft.archiving.obsolete import expired_files, merged_segments
from shardraft.archiving.timeline import Chain
from shardraft.errors import StorageError
from shardraft.platform.durable import rename_file, sync, sync_directory
from shardraft.reporting import counted, duration_in_words
from shardraft.storage.backup_file import read_backup
from shardraft.types import INTEGER_MAX

LOCK_NAME: Final = "archiver.lock"
MERGED_BYTES_MAX: Final = 16 << 20
"""Segments are merged up to this size before compression, because a reader holds a whole section in memory."""


class ArchiveDirectory:
    """A locked archive. ``log`` receives a line for each deletion, and for each damaged file.

    One thread may call ``tidy`` while another adds files.
    """

    def __init__(self, path: Path, log: Callable[[str], None]) -> None:
        self.path = path
        self.base: Base | None = None
        """The newest base when the directory was opened, if the segments continue it."""
        self.positions: tuple[Position, ...] = ()
        """The newest positions when the directory was opened."""
        self.is_new = True
        """Whether the directory had neither a base nor a segment when it was opened."""
        self.cluster_id = self.founding_id = b""
        self.eras: tuple[Era, ...] = FIRST_ERAS
        self.keep_us: int | None = None
        """The retention that each segment records."""
        self.latest_us = 0
        """The latest date in a name of the newest era."""
        self.current = CurrentFiles()
        self._oldest_us = INTEGER_MAX
        self._log = log
        if not path.is_dir():
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(path.parent)
        self._lock = _create_private(path / LOCK_NAME)
        try:
            self._resume()
        except BaseException:
            self.close()
            raise

    def _resume(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StorageError(f"{self.path} is in use by another archiver: stop that one first") from None
        for path in files.leftover_paths(self.path):
            self.delete(path, "it is unfinished")
        bases, segments = files.base_paths(self.path), files.segment_paths(self.path)
        self.is_new = not bases and not segments
        # The files that these two skip are reported below, if they matter.
        base = next(files.intact(reversed(bases), files.read_base, _ignore), None)
        header = next(files.intact(reversed(segments), files.open_segment, _ignore), None)
        known = [each for each in (header, base) if each is not None]
        if known:
            self.cluster_id, self.founding_id = known[0].cluster_id, known[0].founding_id
            self.eras = max((each.eras for each in known), key=lambda eras: eras[-1].number)
        self.keep_us = header.keep_us if header else None
        recorded_us = header.oldest_us if header else None
        self._oldest_us = min([recorded_us or INTEGER_MAX, *(files.first_of(path)[1] for path in bases + segments)])
        era = self.eras[-1]
        backups = files.backup_paths(self.path)
        paths = [path for path in [*bases, *backups, *segments] if files.first_of(path)[0] == era.number]
        self.latest_us = max([era.start_us, *(files.last_of(path)[1] for path in paths)])
        segments = [path for path in paths if path.suffix == ".segment"]
        newest = next(files.intact(reversed(segments), files.verified_segment, self._warn), None)
        self.positions = newest.positions if newest else ()
        starts = [path.with_suffix(".base") for path in paths if path.suffix != ".segment"]
        if starts:  # The damaged segments after the newest intact one are copied again.
            self._resume_base(max(starts), segments[: segments.index(newest.path) + 1] if newest else [])

    def _resume_base(self, path: Path, segments: list[Path]) -> None:
        """Set ``base``, unless its files or later ``segments`` are missing. Only headers are read."""
        try:
            base = files.read_base(path)
            check_trailer(files.backup_path(path), base.digest)
        except (StorageError, OSError) as error:
            self.warn_of_break(unreadable(path, error) if isinstance(error, OSError) else str(error))
            return
        chain = Chain(path, base, dict(base.indexes))
        later = [each for each in segments if files.last_of(each) > files.first_of(path)]
        for segment in files.intact(later, files.open_segment, self._warn):
            chain.extend(segment)
            self.current.add(segment.path)
            chain.segments.clear()  # An hour's headers would fill the memory if there are many shards.
            chain.sections.clear()
        if chain.rejected is None:
            self.base = base
            self.current.begin_at(path)
        elif chain.lacks_file_before(chain.rejected):
            self.warn_of_break(f"entries before {chain.rejected.path} are missing")

    def settle_keep(self, given_us: int | None, *, records_span: bool) -> int:
        """Return the retention: the given one, the remembered one, or else the span that the archive has.

        The next segments record it, but a span only with ``records_span``.
        """
        if given_us is not None:
            if self.keep_us not in (None, given_us):
                self._log(f"{self.path} now keeps {duration_in_words(given_us // 1000)} of history")
            self.keep_us = given_us
        elif self.is_new:
            self.keep_us = KEEP_US_DEFAULT
        if self.keep_us is not None:
            return self.keep_us
        bases = list(files.intact(files.base_paths(self.path), files.read_base, _ignore))
        span_us = inferred_keep_us(bases, self.latest_us)
        if records_span:
            self.keep_us = span_us
            span = duration_in_words(span_us // 1000)
            self._log(f"{self.path} records no --keep, so it keeps {span}; --keep changes that")
        return span_us

    def warn_of_break(self, problem: str) -> None:
        self._warn(f"taking a new base, because {problem}")

    def close(self) -> None:
        self._lock.close()

    def append(self, segment: Segment, now_us: int) -> None:
        lock = self.path / LOCK_NAME
        if not (lock.exists() and os.path.samestat(lock.stat(), os.fstat(self._lock.fileno()))):
            raise StorageError(f"{lock} was deleted or moved while the archiver was running: start it again")
        date_us, eras = self._next_date(now_us), self.eras
        path = files.segment_path(self.path, date_us, date_us, eras[-1].number)
        files.write_segment(path, segment, self.cluster_id, self.founding_id, eras, self.keep_us, self._oldest_us)
        self.current.add(path)

    def begin_era(self, now_us: int, jump_us: int) -> None:
        """Record in all further files that the clock has jumped to ``now_us``."""
        last = self.eras[-1]
        named = [files.first_of(path)[0] for path in self.path.iterdir() if files.is_archive_name(path.name)]
        retained = [era for era in self.eras if era.number >= min([*named, last.number])]
        self.eras = (*retained, Era(max([*named, last.number]) + 1, now_us, last.skew_us + jump_us))
        self.latest_us = now_us

    def new_base_path(self, now_us: int) -> Path:
        """Name a base before its backup begins, so that it includes the entries of all segments with earlier names."""
        return files.base_path(self.path, self._next_date(now_us), self.eras[-1].number)

    def add_base(self, path: Path, base: Base) -> None:
        """Make the backup beside ``path`` the newest base."""
        files.write_base(path, base)
        self.current.begin_at(path)

    def adopt(self, backup: Path, base: Base) -> None:
        """Copy an earlier backup into an empty archive. A link would not do, because its owner may overwrite it."""
        path = self.new_base_path(base.taken_us)
        partial = path.with_suffix(".partial")
        try:
            with backup.open("rb") as source, _create_private(partial) as target:
                shutil.copyfileobj(source, target)
                target.flush()
                sync(target.fileno())
            if read_backup(partial).digest != base.digest:
                raise StorageError(f"{backup} changed while it was copied: try again")
            rename_file(partial, files.backup_path(path))
        finally:
            partial.unlink(missing_ok=True)
        self.add_base(path, base)

    def delete(self, path: Path, reason: str) -> None:
        self.current.remove([path])
        path.unlink(missing_ok=True)
        self._log(f"deleted {path}, because {reason}")

    def tidy(
        self,
        now_us: int,
        keep_us: int | None,
        on_step: Callable[[int], None] = lambda count: None,
        eras: tuple[Era, ...] | None = None,
    ) -> None:
        """Delete what the last ``keep_us`` do not need, and merge past hours. ``on_step`` may raise to stop this.

        Another thread must pass the ``eras`` as they were at ``now_us``, because the clock may have jumped since.
        """
        eras, bases = eras or self.eras, files.base_paths(self.path)
        if keep_us is not None:
            # The last segment has the positions, from which the next archiver resumes.
            paths = [*bases, *files.backup_paths(self.path), *files.segment_paths(self.path)[:-1]]
            for path in expired_files(paths, bases, eras, (now_us - keep_us, now_us), self._warn, on_step):
                self.delete(path, f"the last {duration_in_words(keep_us // 1000)} do not need it")
        this_hour = eras[-1].number, now_us // HOUR_US
        groups = merged_segments(path for path in files.segment_paths(self.path) if _hour_of(path) < this_hour)
        # An interrupted merge leaves its parts behind, and so does the download of a copy.
        for merged in files.intact([path for path in groups if groups[path]], files.verified_segment, self._warn):
            self._replace(groups[merged.path], merged.path)
        # A base with other session limits ends a period, whose last positions a merge across that base would lose.
        starts = [files.first_of(path) for path in bases]
        for _, between_bases in groupby(groups, lambda path: bisect(starts, files.first_of(path))):
            for run in _runs(files.intact(between_bases, files.open_segment, self._warn)):
                on_step(0)
                try:
                    self._merge(run)
                except StorageError as error:
                    self._warn(str(error))

    def _warn(self, problem: str) -> None:
        self._log(f"warning: {problem}")

    def _next_date(self, now_us: int) -> int:
        self.latest_us = max(now_us, self.latest_us + 1)  # Names must increase even if the clock is set back a little.
        self._oldest_us = min(self._oldest_us, self.latest_us)
        return self.latest_us

    def _merge(self, run: list[SegmentFile]) -> None:
        if len(run) < 2:
            return
        last = run[-1]
        segment = Segment(last.positions, tuple(page for each in run for page in each.read().pages))
        era, first_us = files.first_of(run[0].path)
        path = files.segment_path(self.path, first_us, files.last_of(last.path)[1], era)
        files.write_segment(path, segment, last.cluster_id, last.founding_id, last.eras, last.keep_us, last.oldest_us)
        self._replace([each.path for each in run], path)

    def _replace(self, parts: list[Path], merged: Path) -> None:
        if any(path in self.current for path in parts):
            self.current.add(merged)
        self.current.remove(parts)
        for path in parts:
            path.unlink(missing_ok=True)
        self._log(f"deleted {counted(len(parts), 'segment')} that {merged} contains")


def _ignore(problem: str) -> None:
    pass


def _create_private(path: Path) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb")


def _hour_of(path: Path) -> tuple[int, int]:
    era, date_us = files.last_of(path)
    return era, date_us // HOUR_US


def _runs(segments: Iterable[SegmentFile]) -> Iterator[list[SegmentFile]]:
    """Group the segments that can be merged."""
    run: list[SegmentFile] = []
    run_bytes = 0
    for segment in segments:
        size_bytes = sum(each.entry_bytes for each in segment.sections)
        if run and (run_bytes + size_bytes > MERGED_BYTES_MAX or not _continues(run[-1], segment)):
            yield run
            run, run_bytes = [], 0
        if run:  # Only the last positions are needed, and an hour's would fill the memory if there are many shards.
            run[-1] = attrs.evolve(run[-1], positions=())
        run.append(segment)
        run_bytes += size_bytes
    yield run


def _continues(previous: SegmentFile, segment: SegmentFile) -> bool:
    """Return whether ``segment`` follows in the same hour without a gap. The positions before a gap end a period."""
    starts = segment.starts
    gaps = [{each.shard: each.gap_index for each in file.positions if each.gap_index} for file in (previous, segment)]
    return (
        _hour_of(previous.path) == _hour_of(segment.path)
        and gaps[0] == gaps[1]
        and all(starts.get(each.shard) == each.index for each in previous.positions)
    )
