"""Finds the periods that the files of an archive can restore, although some may be missing, damaged or redundant."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Final, TypeAlias

import attrs

from shardraft.archive.eras import FIRST_ERAS, Trust, trusted_eras
from shardraft.archive.segments import Base
from shardraft.archiving import files
from shardraft.archiving.files import Section, SegmentFile
from shardraft.errors import StorageError
from shardraft.shards.founding import may_match
from shardraft.storage.backup_file import Advance, Backup, read_backup
from shardraft.types import INTEGER_MAX, Index, ShardId

ShowProgress: TypeAlias = Callable[[str, int | None], AbstractContextManager[Advance]]
"""Shows the progress of an activity, given its name and its total bytes if they are known."""


_FULL_TRUST: Final = Trust(INTEGER_MAX, 0)
_NO_TRUST: Final = Trust(0, 0)


def no_progress(activity: str, bytes_total: int | None) -> AbstractContextManager[Advance]:
    return nullcontext(lambda count: None)


def complete_us(segment: SegmentFile) -> int:
    """Return the date up to which all shards had been copied when ``segment`` was written."""
    return min(position.complete_us for position in segment.positions)


def shards_in_words(shards: Collection[ShardId]) -> str:
    return f"shard{'s' if len(shards) > 1 else ''} {', '.join(map(str, sorted(shards)))}"


@attrs.frozen(slots=True)
class Gap:
    """The dates between ``after_us`` and ``before_us``, at which the state is not known."""

    after_us: int
    before_us: int
    shards: tuple[ShardId, ...] = ()
    """The shards whose state is not known. Empty stands for all."""
    is_jump: bool = False
    """Whether the archiver's clock jumped."""


@attrs.define(slots=True)
class Chain:
    """A base, and the entries of each shard that continue it without a missing one."""

    path: Path
    base: Base
    indexes: dict[ShardId, Index]
    """The last entry of each shard."""
    segments: list[SegmentFile] = attrs.field(factory=list)
    sections: dict[ShardId, list[tuple[SegmentFile, Section]]] = attrs.field(factory=dict)
    end_us: int = 0
    """The date up to which all shards are complete."""
    ends_us: dict[ShardId, int] = attrs.field(factory=dict)
    """The date up to which each shard is complete."""
    trust: Trust = _FULL_TRUST
    rejected: SegmentFile | None = None
    """The first segment that does not continue every shard."""

    @property
    def start_us(self) -> int:
        return self.base.valid_us

    @property
    def reach_us(self) -> int:
        """The date up to which at least one shard is complete."""
        return max(self.ends_us.values(), default=0)

    def extend(self, segment: SegmentFile) -> None:
        """Add the entries of ``segment``, except in the shards that lack earlier ones."""
        # An unknown shard is the child of a split in this segment, or else its parent lacks that entry.
        broken = {shard for shard, start in segment.starts.items() if start > self.indexes.get(shard, start)}
        self.rejected = (self.rejected or segment) if broken else None
        positions = [each for each in segment.positions if each.shard not in broken]
        added = {each.shard: each.index for each in positions if each.index > self.indexes.get(each.shard, 0)}
        if not added and not any(each.complete_us >= self.start_us for each in positions):
            return
        self.indexes |= added
        self.segments.append(segment)
        for section in segment.sections:
            if section.shard not in broken:
                self.sections.setdefault(section.shard, []).append((segment, section))
        for each in positions:
            self.ends_us[each.shard] = max(self.ends_us.get(each.shard, 0), min(each.complete_us, self.trust.end_us))
        if not broken:
            self.end_us = max(self.end_us, min(complete_us(segment), self.trust.end_us))

    def incomplete_shards(self, at_us: int) -> list[ShardId]:
        return [shard for shard in sorted(self.indexes) if self.ends_us.get(shard, 0) < at_us]

    def lacks_file_before(self, segment: SegmentFile) -> bool:
        """Return whether entries before ``segment`` are missing, other than those that the archiver had to skip."""
        gaps = {position.shard: position.gap_index for position in segment.positions}
        return any(start > max(self.indexes.get(shard, start), gaps[shard]) for shard, start in segment.starts.items())

    def covers(self, at_us: int) -> bool:
        return self.base.valid_us <= at_us <= self.end_us

    def leads_to(self, other: Base) -> bool:
        """Return whether a replay of this chain passes every index of ``other``."""
        firsts, lasts = self.base.indexes, self.indexes
        return all(firsts.get(shard, 0) <= index <= lasts.get(shard, 0) for shard, index in other.indexes.items())

    def segments_until(self, until_us: int) -> Iterator[SegmentFile]:
        for segment in self.segments:
            yield segment
            if complete_us(segment) >= until_us:
                return


class Timeline:
    """The chains of the archive in ``directory``. Raises ``OSError`` if the directory cannot be listed.

    At first only headers are read, so a period can still shrink when its files are verified.
    """

    def __init__(self, directory: Path, progress: ShowProgress = no_progress) -> None:
        self.directory = directory
        self.progress = progress
        self.chains: list[Chain] = []
        """Oldest first."""
        self.unusable: dict[Path, str] = {}
        """The files that are left out, each with a message that gives the reason."""
        self.backups: dict[Path, Backup] = {}
        """The verified backups, by the path of their chain."""
        self._segments: list[SegmentFile] = []
        self._verified: set[Path] = set()
        self._is_outdated = True
        self.refresh()

    @property
    def periods(self) -> list[tuple[int, int]]:
        """The first and last date of each restorable period, in order."""
        periods: list[tuple[int, int]] = []
        for chain in self.chains:
            if periods and chain.base.valid_us <= periods[-1][1]:
                periods[-1] = periods[-1][0], max(periods[-1][1], chain.end_us)
            elif chain.covers(chain.end_us):
                periods.append((chain.base.valid_us, chain.end_us))
        return periods

    @property
    def copied_us(self) -> int:
        """The date up to which the archiver had copied a shard when it wrote the last segment, restorable or not."""
        paths = [path for path in self.unusable if path.suffix == ".segment"]
        last = max([*paths, *(each.path for each in self._segments[-1:])], key=files.last_of, default=None)
        if last is None:
            return 0
        if last in self.unusable:
            return files.last_of(last)[1]
        return max(each.complete_us for each in self._segments[-1].positions)

    @property
    def gaps(self) -> list[Gap]:
        """The gaps between the restorable periods, in order."""
        restoring = [chain for chain in self.chains if chain.covers(chain.end_us)]
        ending = {chain.end_us: chain.base.era for chain in restoring}
        starting = {chain.start_us: chain.base.era for chain in restoring}
        return [
            Gap(end_us, start_us, is_jump=ending[end_us] != starting[start_us])
            for (_, end_us), (start_us, _) in pairwise(self.periods)
        ]

    @property
    def problems(self) -> list[str]:
        """A message for each unusable file, and for the first segment after a missing file."""
        paths = {each.rejected.path for each in self.chains if each.rejected and each.lacks_file_before(each.rejected)}
        missing = [f"entries before {path} are missing: copy the archive's files again" for path in sorted(paths)]
        return [*self.unusable.values(), *missing]

    def verified_chain(self, at_us: int | None) -> Chain | None:
        """Return the newest intact chain that covers ``at_us``, or the latest date if that is None; None if none does.

        Its segments are verified up to that date.
        """
        while periods := self.periods:
            wanted_us = periods[-1][1] if at_us is None else at_us
            chain = next((each for each in reversed(self.chains) if each.covers(wanted_us)), None)
            if chain is None:
                break
            if self.verify(chain, wanted_us):
                return chain
        return None

    def verify(self, chain: Chain, until_us: int) -> bool:
        """Verify ``chain`` up to ``until_us``. Returns False if that has replaced ``chains``."""
        self._verify_base(chain)
        self._verify_segments([each.path for each in chain.segments_until(until_us)])
        is_intact = not self._is_outdated
        self.refresh()
        return is_intact

    def verify_all(self) -> None:
        """Verify the checksums of every file, including redundant segments."""
        while True:
            for chain in self.chains:
                self._verify_base(chain)
            self._verify_segments(files.segment_paths(self.directory))
            if not self._is_outdated:
                return
            self.refresh()

    def refresh(self) -> None:
        """List the directory again if a file has turned out to be unusable, or the archiver has deleted one."""
        while self._is_outdated:
            self._is_outdated = False
            self._read_bases()
            self._read_segments()

    @contextmanager
    def reading(self, path: Path) -> Iterator[None]:
        """Suppress an error in reading ``path``, so that the next ``refresh`` leaves the file out."""
        try:
            yield
        except StorageError as error:
            self._is_outdated, self.unusable[path] = True, str(error)
        except OSError as error:
            self._is_outdated = True
            # A running archiver deletes the segments that it has merged into a new one.
            if not isinstance(error, FileNotFoundError) or path.exists() or path.is_symlink():
                self.unusable[path] = f"{error.filename or path} cannot be read ({error.strerror})"

    def _read_bases(self) -> None:
        self.chains = []
        for path in reversed(files.base_paths(self.directory)):
            if path not in self.unusable:
                with self.reading(path):
                    base = files.read_base(path)
                    files.backup_path(path).stat()
                    self._check_cluster(path, base)
                    self.chains.insert(0, Chain(path, base, dict(base.indexes)))
        self.chains.sort(key=lambda chain: (chain.base.era, chain.start_us))

    def _read_segments(self) -> None:
        paths = [path for path in files.segment_paths(self.directory) if path not in self.unusable]
        spans = {path: (files.last_of(path), files.first_of(path)) for path in paths}
        self._segments, earliest = [], (INTEGER_MAX, 0)
        for path in sorted(paths, key=lambda path: (spans[path][0], -spans[path][1][1]), reverse=True):
            # A copy of an archive may retain the many segments that were merged. Their headers would fill the memory.
            if spans[path][1] < earliest:
                with self.reading(path):
                    segment = files.open_segment(path)
                    self._check_cluster(path, segment)
                    self._segments.append(segment)
                    earliest = spans[path][1]
        self._segments.reverse()
        self._extend_chains()

    def _extend_chains(self) -> None:
        recorded = [each.base.eras for each in self.chains[-1:]] + [each.eras for each in self._segments[-1:]]
        trusted = trusted_eras(max(recorded, key=lambda eras: eras[-1].number, default=FIRST_ERAS))
        for chain in self.chains:
            base = chain.base
            chain.trust = trusted.get(base.era, _NO_TRUST)
            # If the session limits came from the hosts' settings, others could give later entries other outcomes.
            others = [] if base.has_replicated_limits else [each.base for each in self.chains]
            changed = [each for each in others if each.era == base.era and each.limits != base.limits]
            end_us = min((each.taken_us for each in changed if each.taken_us > base.taken_us), default=INTEGER_MAX)
            for segment in self._segments:
                if segment.eras[-1].number == base.era and complete_us(segment) < end_us:
                    chain.extend(segment)

    def _check_cluster(self, path: Path, header: Base | SegmentFile) -> None:
        newest = self.chains[-1].base if self.chains else header
        if header.cluster_id != newest.cluster_id or not may_match(header.founding_id, newest.founding_id):
            raise StorageError(f"{path} is of another cluster than the newest base: move it to another directory")

    def _verify_base(self, chain: Chain) -> None:
        if chain.path in self.backups:
            return
        path = files.backup_path(chain.path)
        with self.reading(chain.path), self.progress("verifying the base", path.stat().st_size) as advance:
            backup = read_backup(path, advance)
            if backup.digest != chain.base.digest:
                raise StorageError(f"{path} is not the backup that was archived: replace it with an intact copy")
            self.backups[chain.path] = backup

    def _verify_segments(self, paths: list[Path]) -> None:
        with self.progress("verifying segments", None) as advance:
            for path in paths:
                if path not in self._verified and path not in self.unusable:
                    with self.reading(path):
                        advance(sum(len(page.data) for page in files.open_segment(path).read().pages))
                        self._verified.add(path)
