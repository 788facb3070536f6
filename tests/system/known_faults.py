"""The faults of the last release, which a run excuses in the processes that run it."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.system.checks.conditions import serving_node


@dataclass(frozen=True)
class KnownFault:
    name: str
    checks: tuple
    explains: Callable
    """Whether this fault can be the cause, given the history and the first event of a failed judgment."""


KNOWN_FAULTS: list[KnownFault] = []


def known_fault_of(check, judgment, history, world):
    """Return the name of the known fault that explains a failed judgment, or None."""
    events = judgment.events
    for fault in KNOWN_FAULTS:
        is_possible = events and check in fault.checks and serving_node(events[0].node) in world.released
        if is_possible and fault.explains(history, events[0]):
            return fault.name
    return None
