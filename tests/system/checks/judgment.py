"""The result of a check for one case."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Judgment:
    holds: bool | None
    """None if too many outcomes are unknown to decide, as on a very slow machine."""
    problem: str
    """What is wrong, if the check does not hold."""
    events: list
    """The few events that conflict. The first belongs to the process that was wronged."""
    period: tuple | None = None
    """For a check of harm, the start and end of the time in which a stalled machine would explain a failure."""
