"""The faults of the last release, which a run excuses in the processes that run it."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.system.checks.conditions import serving_node


@dataclass(frozen=True)
class KnownFault:
    name: str
    checks: tuple
    explains: Callable
    """Whether this fault can be the cause, given the events of a failed judgment."""


def _during(fault_name):
    return lambda events: any(event.kind == "fault" and event.name == fault_name for event in events)


KNOWN_FAULTS = [
    KnownFault("refused puts block renewals", ("holders_keep_their_locks",), _during("small disk")),
    KnownFault(
        "watchers stay in a cut-off branch", ("streams_become_current", "streams_continue"), _during("partition")
    ),
    KnownFault(
        "a cancelled block leaves its key",
        ("ended_blocks_leave_nothing",),
        lambda events: events[0].error == "Cancelled",
    ),
]


def known_fault_of(check, judgment, world):
    """Return the name of the known fault that explains a failed judgment, or None."""
    if judgment.events and serving_node(judgment.events[0].node) in world.released:
        for fault in KNOWN_FAULTS:
            if check in fault.checks and fault.explains(judgment.events):
                return fault.name
    return None
