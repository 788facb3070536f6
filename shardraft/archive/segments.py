"""The contents of an archive: bases, and segments of dated log entries.

A *date* is a time of day by the archiver's clock, in microseconds since 1970. Entries themselves have only log time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from shardraft.archive.eras import FIRST_ERAS, Era
from shardraft.kv.session_limits import SessionLimits
from shardraft.raft.entry import HEADER, Entry, decode_entry
from shardraft.types import Index, ShardId

HOUR_US: Final = 3_600_000_000
DAY_US: Final = 24 * HOUR_US


@attrs.frozen(slots=True)
class Base:
    """What an archive records about a backup from which a replay can start."""

    cluster_id: bytes
    founding_id: bytes
    taken_us: int
    """The date at which the backup began. It has every entry that was committed earlier."""
    valid_us: int
    """The earliest date that can be restored from the backup. None of its entries is dated later."""
    limits: SessionLimits
    """The hosts' settings. A replay uses them for a shard until that has replicated limits."""
    indexes: dict[ShardId, Index]
    """The last entry of each shard that the backup includes."""
    digest: bytes
    """The ``Backup.digest`` of the file."""
    eras: tuple[Era, ...] = FIRST_ERAS
    """The archive's eras so far. The base belongs to the last."""
    has_replicated_limits: bool = False
    """Whether every shard of the backup has replicated session limits, so that ``limits`` affect no replay."""

    @property
    def era(self) -> int:
        return self.eras[-1].number


@attrs.frozen(slots=True)
class Page:
    """One or more consecutive committed entries of a shard, from ``first`` to ``last``."""

    shard: ShardId
    first: Index
    last: Index
    offset_us: int
    """The archiver's clock minus the shard's log time, when the page arrived."""
    floor_us: int
    """The earliest date of these entries. It keeps a shard's dates from decreasing when the offset changes."""
    uncertainty_us: int
    """How long before its date an entry may have been written."""
    data: bytes = attrs.field(repr=False)
    """The encoded entries, concatenated."""

    def entries(self) -> Iterator[Entry]:
        """Yield the entries. Raises ``EntryError`` if one is invalid."""
        data, start = self.data, 0
        while start < len(data):
            end = start + HEADER.size + HEADER.unpack_from(data, start)[5]
            yield decode_entry(data[start:end], self.shard)
            start = end

    def date_of(self, entry: Entry) -> int:
        return max(self.floor_us, entry.time_us + self.offset_us)


@attrs.frozen(slots=True)
class Position:
    """How far a shard has been copied."""

    shard: ShardId
    index: Index
    """0 if copying has not begun, because the shard had no leader."""
    complete_us: int
    """Every entry after ``index`` was committed after this date, and is dated after it."""
    floor_us: int = 0
    """The date of the entry at ``index``, or 0 if that is unknown."""
    offset_us_min: int | None = None
    """A lower bound on the true offset of the entries after ``index``, from which their uncertainty follows."""
    gap_index: Index = 0
    """The last entry that was skipped, or 0. Later entries can be replayed only from a base that includes it."""
    checksum: int = 0
    """The checksum of the entry at ``index``, or 0 if that is unknown."""


@attrs.frozen(slots=True)
class Segment:
    """The entries that the archiver copied in one or more rounds, and its positions afterwards."""

    positions: tuple[Position, ...]
    """One for every shard. A split's child appears in the same segment as the entry that created it."""
    pages: tuple[Page, ...]
    """The pages of each shard are consecutive, and end at its position."""
