"""Marks: operator settings for hosts and the planner. Every host stores all of them with its map; the newest wins."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import attrs

from shardraft.types import HostId

MARKS_MAX: Final = 4096
"""The most marks in one map. Beyond it, the oldest are dropped."""
MAINTENANCE_MS_MAX: Final = 30 * 86_400_000
"""The longest maintenance period. A host that will be down for longer must be drained instead."""
DRAIN_LOST: Final = 2
"""The value of a ``DRAIN`` mark for a host that ``recover`` fenced."""
DRAIN_REMOVED: Final = 3
"""The least value of a ``DRAIN`` mark that ``member remove`` sets, which adds a number of machines.

``machines.machines_to_record`` gives that number.
"""


class MarkKind(IntEnum):
    """The setting that a mark controls. The numbers are never reused."""

    DRAIN = 1
    AWAY = 2
    """The host is in maintenance."""
    PLANNER_OFF = 3
    RESHAPE = 4
    """Shards may be split."""
    EXPECTED_LEARNER = 5
    """The learner should be running."""
    EXPECTED_ARCHIVE = 6
    """Some archive should be current. Archivers have no ids."""


EXPECTATION_KINDS: Final = (MarkKind.EXPECTED_LEARNER, MarkKind.EXPECTED_ARCHIVE)
"""The kinds that ``shardraft expect`` sets."""


@attrs.frozen(slots=True)
class Mark:
    """The value of one operator setting, which is identified by ``kind`` and ``host``."""

    kind: MarkKind
    host: HostId
    """The host that the mark applies to; 0 for a setting of the whole cluster."""
    version: int
    """Orders the marks of one setting: the highest version wins.

    A new mark exceeds every version its author has seen.
    """
    value: int
    """The remaining milliseconds for ``AWAY``, and otherwise 1; 0 if cleared or expired.

    ``DRAIN_LOST`` and ``DRAIN_REMOVED`` describe the other values of a ``DRAIN`` mark.
    For ``EXPECTED_ARCHIVE``, the value is the allowed lag in seconds.
    """


def newest(marks: Iterable[Mark]) -> tuple[Mark, ...]:
    """Return the newest mark for each (kind, host), sorted by version.

    Between equal versions the lower value wins, because the remaining maintenance time only decreases.
    """
    found: dict[tuple[int, HostId], Mark] = {}
    for mark in sorted(marks, key=lambda each: (each.version, -each.value)):
        found[int(mark.kind), mark.host] = mark
    return tuple(sorted(found.values(), key=lambda each: (each.version, int(each.kind), each.host))[-MARKS_MAX:])


def without_remaining_time(marks: Iterable[Mark]) -> list[Mark]:
    """Return the marks with their values capped at 1, so that the marks of different hosts can be compared.

    The value of an ``AWAY`` mark is the remaining maintenance time, which differs from host to host.
    """
    return [Mark(mark.kind, mark.host, mark.version, min(mark.value, 1)) for mark in marks]


def expectation_marks(marks: Iterable[Mark]) -> list[Mark]:
    return [mark for mark in marks if mark.kind in EXPECTATION_KINDS]


def expected_learners(marks: Iterable[Mark]) -> list[HostId]:
    return sorted([mark.host for mark in marks if mark.kind is MarkKind.EXPECTED_LEARNER and mark.value])
