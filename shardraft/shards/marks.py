"""What an operator said about hosts and the planner. Every host keeps all of it with its map; the newest counts."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import attrs

from shardraft.types import HostId

MARKS_MAX: Final = 4096
"""Marks in one map; beyond, the oldest are forgotten."""
AWAY_MS_MAX: Final = 30 * 86_400_000
"""A longer absence is refused: drain the host."""
DRAIN_LOST: Final = 2
"""The value of a ``DRAIN`` mark for a host that ``recover`` fenced. Older versions read it as an ordinary drain."""


class MarkKind(IntEnum):
    """Numbers are never reused."""

    DRAIN = 1
    AWAY = 2
    PLANNER_OFF = 3
    RESHAPE = 4
    """Shards may be split."""


@attrs.frozen(slots=True)
class Mark:
    """The last word on one matter; ``host`` is 0 for a switch of the whole cluster.

    ``version`` is above that of every mark which its author saw. ``value`` is 0 for one that is taken back or over, the
    milliseconds that remain for ``AWAY``, and otherwise 1 or ``DRAIN_LOST``.
    """

    kind: MarkKind
    host: HostId
    version: int
    value: int


def newest(marks: Iterable[Mark]) -> tuple[Mark, ...]:
    """The last word on each matter, the oldest first. Of equal versions the lower value counts: time only runs out."""
    found: dict[tuple[int, HostId], Mark] = {}
    for mark in sorted(marks, key=lambda each: (each.version, -each.value)):
        found[int(mark.kind), mark.host] = mark
    return tuple(sorted(found.values(), key=lambda each: (each.version, int(each.kind), each.host))[-MARKS_MAX:])


def gist(marks: Iterable[Mark]) -> list[Mark]:
    """The marks without the time that remains, on which no two hosts agree."""
    return [Mark(mark.kind, mark.host, mark.version, min(mark.value, 1)) for mark in marks]
