"""The faults of the last release, which a run excuses in the processes that run it."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations

from tests.system.checks.conditions import serving_node
from tests.system.checks.harm import DISCONNECT_SECONDS_MAX, DISCOVERY_SECONDS, REPEAT_SECONDS
from tests.system.checks.keys import ROUNDING_SECONDS


@dataclass(frozen=True)
class KnownFault:
    name: str
    checks: tuple
    explains: Callable
    """Whether this fault can be the cause, given the history and the first event of a failed judgment."""


def _released_during_the_wait_for_a_repeat(history, block):
    deadline = block.ended + REPEAT_SECONDS + DISCONNECT_SECONDS_MAX
    is_released = any(each.lock == block.lock and block.ended < each.ended < deadline for each in history.of("lease"))
    return block.node == "http" and block.error not in (None, "LockHeld") and is_released


def _learners_failed_in_turn(history, stream):
    if not stream.only_learner:  # A router never forgets the learners that it was given.
        return False
    faults = [fault for fault in history.of("fault") if fault.overlaps(stream.router_opened, stream.ended)]
    return any(
        stream.only_learner in later.impaired and 0 < later.began - earlier.ended < 2 * DISCOVERY_SECONDS
        for earlier, later in combinations(faults, 2)
        if any(node.startswith("learner") for node in earlier.impaired)
    )


KNOWN_FAULTS = [
    KnownFault(
        "an HTTP waiter that has left gets the lock",
        ("ended_blocks_leave_nothing",),
        _released_during_the_wait_for_a_repeat,
    ),
    KnownFault(
        "a list from one voter has outdated TTLs",
        ("lists_report_current_ttls",),
        lambda history, event: event.listed[0] <= event.ttl + ROUNDING_SECONDS,
    ),
    KnownFault(
        "watchers forget a learner that reboots",
        ("streams_become_current", "streams_continue"),
        _learners_failed_in_turn,
    ),
]


def known_fault_of(check, judgment, history, world):
    """Return the name of the known fault that explains a failed judgment, or None."""
    events = judgment.events
    for fault in KNOWN_FAULTS:
        is_possible = events and check in fault.checks and serving_node(events[0].node) in world.released
        if is_possible and fault.explains(history, events[0]):
            return fault.name
    return None
