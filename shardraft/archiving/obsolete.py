"""Finds the files that an archive no longer needs: segments that were merged, and history beyond its retention.

A file is *obsolete* only if intact files replace it. So damage to a directory makes nothing obsolete in a copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from shardraft.archive.eras import Era
from shardraft.archive.retention import sufficient_bases
from shardraft.archiving import files
from shardraft.errors import StorageError
from shardraft.storage.backup_file import Advance, read_backup

Warn = Callable[[str], None]


def expired_files(
    paths: Sequence[Path],
    bases: Sequence[Path],
    eras: Sequence[Era],
    period: tuple[int, int],
    warn: Warn,
    on_step: Advance = lambda count: None,
) -> list[Path]:
    """Return the ``paths`` that precede the newest intact one of ``bases`` from which ``period`` can be restored."""
    records = dict(files.intact(bases, lambda path: (path, files.read_base(path)), warn))
    oldest_us, now_us = period
    sufficient = sufficient_bases(list(records.values()), eras, now_us, now_us - oldest_us)

    def replaced_by(path: Path) -> list[Path]:
        older = [each for each in paths if files.last_of(each) < files.first_of(path)]
        backup = files.backup_path(path)
        if older and not (backup.exists() and read_backup(backup, on_step).digest == records[path].digest):
            raise StorageError(f"{backup} is missing or was replaced, so the older files are retained")
        return older

    candidates = [path for path in reversed(records) if records[path] in sufficient]
    return next(files.intact(candidates, replaced_by, warn), [])


def merged_segments(paths: Iterable[Path]) -> dict[Path, list[Path]]:
    """Map each segment that no other contains, in order, to the segments that it contains."""
    spans = {path: (files.first_of(path), files.last_of(path)) for path in paths}
    groups: dict[Path, list[Path]] = {}
    contained: list[Path] = []
    end = (0, 0)
    for path in sorted(spans, key=lambda path: (spans[path][0], -spans[path][1][1])):
        if spans[path][1] > end:
            end, contained = spans[path][1], groups.setdefault(path, [])
        else:
            contained.append(path)
    return groups


def obsolete_in_copy(directory: Path, names: Iterable[str], warn: Warn) -> list[str]:
    """Return those ``names`` of a copy's files that the archiver of ``directory`` has replaced or let expire.

    The replacements must be in the copy, and intact in ``directory``. An archiver may be running.
    """
    copied = sorted({directory / name for name in names if files.is_archive_name(name)})
    present = set(directory.iterdir())
    deleted = [path for path in copied if path not in present]
    obsolete: set[Path] = set()
    groups = merged_segments(path for path in copied if path.suffix == ".segment")
    merged = [path for path in groups if path in present and not present.issuperset(groups[path])]
    for segment in files.intact(merged, files.verified_segment, warn):
        obsolete.update(groups[segment.path])
    newest = next(files.intact(reversed(files.segment_paths(directory)), files.open_segment, warn), None)
    if newest is not None and any(files.first_of(path)[0] > newest.eras[-1].number for path in deleted):
        warn(f"the copy has a later era than {directory}, which hides the new files: upload to another path")
    elif newest is not None and newest.keep_us is not None and newest.oldest_us is not None:
        # Older files are from before the directory was emptied, and may have had a longer retention.
        own = [path for path in deleted if files.first_of(path)[1] >= newest.oldest_us]
        in_both = present.intersection(copied)
        bases = [path for path in files.base_paths(directory) if {path, files.backup_path(path)} <= in_both]
        # The archive's own date is used, so that history does not expire while its archiver is stopped.
        _, now_us = files.last_of(newest.path)
        obsolete.update(expired_files(own, bases, newest.eras, (now_us - newest.keep_us, now_us), warn))
    return [path.name for path in deleted if path in obsolete]
