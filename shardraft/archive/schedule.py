"""Decides when an archiver writes a segment, takes a base, tidies up, and checks its files.

``now_us`` is a monotonic time, and ``date_us`` is a date.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shardraft.archive.segments import DAY_US, HOUR_US, Base, Position, Segment
from shardraft.raft.entry import EntryKind
from shardraft.types import Index, ShardId

ROUND_INTERVAL_US: Final = 1_000_000
IDLE_INTERVAL_US: Final = 60_000_000
"""The time between segments while no key changes."""
BASE_INTERVAL_US: Final = DAY_US
BASE_DELAY_US_MAX: Final = 600_000_000
"""The delay between bases that fail, or that further gaps require, doubles from one round up to this."""
LISTING_INTERVAL_US: Final = 30_000_000
"""The time between two searches for missing files."""
SCRUB_INTERVAL_US: Final = 2 * HOUR_US
"""The time between the starts of two scrubs, and the time that one aims to take."""
SCRUB_BYTES_PER_SECOND_MIN: Final = 1 << 20
SCRUB_BYTES_PER_SECOND_MAX: Final = 32 << 20

_SECOND_US: Final = 1_000_000
_IDLE_KINDS: Final = (EntryKind.NOOP, EntryKind.EXPIRY, EntryKind.SESSION_LIMITS)
"""An idle cluster logs these entries too. They change no key."""


class Backlog:
    """The segments that are copied but not stored. Rounds that change no key are collected into one segment."""

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self._is_urgent = True
        self._idle_until_us = 0
        self._stored: tuple[Position, ...] = ()
        self._wanted_us = 0
        """The date that the stored segments must reach, so that the latest change and base can be restored."""

    def add(self, segment: Segment) -> None:
        previous = self.segments[-1].positions if self.segments else self._stored
        is_continuous = _gaps(previous) == _gaps(segment.positions)
        has_changes = any(entry.kind not in _IDLE_KINDS for page in segment.pages for entry in page.entries())
        if has_changes:
            self._wanted_us = max(self._wanted_us, *(each.floor_us for each in segment.positions))
        self._is_urgent |= has_changes or not is_continuous
        if self.segments and is_continuous:  # A segment must not have a gap within it.
            segment = Segment(segment.positions, self.segments.pop().pages + segment.pages)
        self.segments.append(segment)

    def await_base(self, base: Base) -> None:
        # Hosts export whole seconds, so the first of those must be restorable too.
        self._wanted_us = max(self._wanted_us, base.valid_us + _SECOND_US)

    def is_due(self, now_us: int) -> bool:
        if not self.segments:
            return False
        stored_us, copied_us = _complete_us(self._stored), _complete_us(self.segments[-1].positions)
        return self._is_urgent or now_us >= self._idle_until_us or stored_us < min(self._wanted_us, copied_us)

    def pop_stored(self, now_us: int) -> None:
        """Record that the first segment is stored."""
        self._stored = self.segments.pop(0).positions
        self._is_urgent, self._idle_until_us = bool(self.segments), now_us + IDLE_INTERVAL_US


def _gaps(positions: Iterable[Position]) -> dict[ShardId, Index]:
    return {each.shard: each.gap_index for each in positions}


def _complete_us(positions: Iterable[Position]) -> int:
    return min((each.complete_us for each in positions), default=0)


class JobSchedule:
    """When bases are taken and the directory is tidied. A single run (``once``) takes at most one routine base."""

    def __init__(self, keep_us: int, *, once: bool) -> None:
        self._interval_us = min(BASE_INTERVAL_US, keep_us)
        self._once = once
        self._base_due_us = 0
        self._base_delay_us = 0
        self._tidied_hour: int | None = None

    def starts_base(self, now_us: int, date_us: int, usable: Base | None) -> bool:
        """Return whether a base must be taken now. ``usable`` is the one from which new entries can be replayed."""
        if now_us < self._base_due_us:
            return False
        has_tried = self._base_delay_us > 0
        if usable is not None and (date_us - usable.valid_us < self._interval_us or (self._once and has_tried)):
            return False
        is_repeated = has_tried and now_us < self._base_due_us + BASE_DELAY_US_MAX
        self._base_delay_us = min(2 * self._base_delay_us, BASE_DELAY_US_MAX) if is_repeated else ROUND_INTERVAL_US
        self._base_due_us = now_us + min(self._base_delay_us, self._interval_us)
        return True

    def base_stored(self) -> None:
        self._tidied_hour = None  # The new base may make older files unnecessary.

    def starts_tidying(self, date_us: int) -> bool:
        former, self._tidied_hour = self._tidied_hour, date_us // HOUR_US
        return former != self._tidied_hour


def scrub_bytes_per_second(total_bytes: int) -> int:
    """Return the rate at which a scrub reads files of ``total_bytes``."""
    rate = total_bytes * _SECOND_US // SCRUB_INTERVAL_US
    return min(max(rate, SCRUB_BYTES_PER_SECOND_MIN), SCRUB_BYTES_PER_SECOND_MAX)
