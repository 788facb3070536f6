"""Finds a near replica in the directory with few probes (docs/protocol/routing.md, "Finding learners")."""

from __future__ import annotations

from typing import Final

from shardraft.shards.parts import learner_id
from shardraft.types import NEVER_US
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.round_trips import NEAR_US, UNMEASURED_US

STEP_US_MAX: Final = 250_000
"""The longest interval after which the search doubles its probes. A near replica that is slow is probably only busy.

If no replica is near, the probes double after two round trips to the nearest, if that is sooner.
"""
ORPHAN_STEP_US: Final = 1_000_000
"""The same for watches that have lost their learner. All its watchers connect to other learners at once."""
_VOTER_STEPS: Final = 2
"""For this many steps, no voter is probed while a learner may still prove to be near."""
_STEPS_MAX: Final = 16


class Discovery:
    """Probes replicas in the router's order: one at first, and more only while none of them proves to be near."""

    def __init__(self) -> None:
        self.next_step_us = NEVER_US
        """When the search widens. ``NEVER_US`` if no replica waits for that."""
        self._began_us = NEVER_US

    def widening(self, order: list[Link], is_found: bool, is_orphan: bool, lag_us: int, now_us: int) -> tuple[int, int]:
        """Return by which factor to probe more learners, and how many voters to probe.

        ``lag_us`` is the total time for which the program was busy. That does not count: probes would add to it.
        """
        self.next_step_us = NEVER_US
        untried = [link for link in order if link.is_untried and not link.reason]
        if is_found or not untried:
            self._began_us = NEVER_US
            return 1, 0
        self._began_us = min(self._began_us, now_us - lag_us)
        nearest_us = min([link.least_distance_us for link in order])
        step_us = STEP_US_MAX if nearest_us <= NEAR_US else min(2 * nearest_us, STEP_US_MAX)
        step_us = ORPHAN_STEP_US if is_orphan else step_us
        steps = min(max(0, now_us - lag_us - self._began_us) // step_us, _STEPS_MAX)
        seeks_learner = any(link.tier for link in untried)
        # Beside a near voter, the others are presumed to be near too. They are measured when a read needs them.
        seeks_voter = not any(link.least_distance_us <= NEAR_US for link in order if not link.tier)
        if steps < _STEPS_MAX and (seeks_learner or seeks_voter):
            self.next_step_us = self._began_us + lag_us + (steps + 1) * step_us
        if not seeks_voter or (seeks_learner and steps < _VOTER_STEPS):
            return 1 << steps, 0
        knows_voter = any(link.distance.us < UNMEASURED_US for link in order if not link.tier)
        return 1 << steps, (1 << steps) - knows_voter


def learners_to_probe(order: list[Link], places: int, limit_us: int) -> list[Link]:
    """Return the untried among the first ``places`` learners that may be within ``limit_us``. Parts share a place."""
    placed: set[int] = set()
    found: list[Link] = []
    for link in order:
        if link.tier and not link.reason and (link.is_untried or link.least_distance_us <= limit_us):
            if len(placed) < places:
                placed.add(learner_id(link.host, link.parts))
            if link.is_untried and learner_id(link.host, link.parts) in placed:
                found.append(link)
    return found
