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
    nodes: Callable = lambda event: [serving_node(event.node)]
    """The nodes that must all run the release, given the first of those events."""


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
    KnownFault(
        "an abandoned connection is not reset",
        ("cut_connections_close",),
        lambda events: events[0].shape == "one way",
        nodes=lambda fault: [peer for _, peer in fault.connected],
    ),
]


def known_fault_of(check, judgment, world):
    """Return the name of the known fault that explains a failed judgment, or None."""
    events = judgment.events
    for fault in KNOWN_FAULTS:
        is_possible = events and check in fault.checks and set(fault.nodes(events[0])) <= set(world.released)
        if is_possible and fault.explains(events):
            return fault.name
    return None
