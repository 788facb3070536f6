"""The points at which a process can be made to crash: between any two steps of a turn or of its disk jobs."""

from __future__ import annotations

from enum import Enum
from typing import Final

import attrs


class Point(Enum):
    """A step after which a process can crash. The value describes the step in traces and reports.

    A crash at any other moment is indistinguishable from a crash at one of these points.
    """

    STEPPED = "an event was taken in"
    RELEASED = "a message that rested on a commit left"
    SENT = "a message of a turn left"
    SUBMITTED = "a log batch was submitted"
    REPLIED = "an answer left"
    STATE_SUBMITTED = "the state's disk was asked for something"
    DURABLE = "a log commit became durable"
    FLUSHED = "a write of the state became durable"
    SPOOLED = "a copy was made"
    STAGED = "a part of a copy was kept"
    INSTALLED = "a copy became the state, or a replica was removed from it, and the log was as before"
    RESET = "the log was reset behind a copy, or removed"

    @property
    def crash(self) -> str:
        """The name that reports use for a crash at this point."""
        return f"crash when {self.value}"


SNAPSHOT_POINTS: Final = (Point.SPOOLED, Point.STAGED, Point.INSTALLED, Point.RESET)
"""The points that a process rarely reaches, because they belong to sending or receiving a snapshot."""


@attrs.define(slots=True)
class CrashPoint:
    """A scheduled crash: the process crashes when it has reached ``point`` ``times`` times, and restarts after
    ``down_us``.
    """

    point: Point
    times: int
    down_us: int
