"""Whether a learner has a path to a voter host, and the learners of another cluster that a process refuses."""

from __future__ import annotations

from typing import Final

from shardraft.config import Limits
from shardraft.types import NEVER_US, HostId, Upstream

REFUSAL_SEARCHES: Final = 3
"""A refused learner is forgotten once it has missed this many of its searches for a parent."""


class UpstreamState:
    """Derives a learner's ``Upstream`` from its parents' hellos and from refusals. Nothing is stored."""

    def __init__(self, limits: Limits, *, has_restarted: bool) -> None:
        self.value = Upstream.UNKNOWN
        self.refusing: set[str] = set()
        """The endpoints at which a restored cluster has refused the latest attempt to connect."""
        self._grace_us = limits.parent_lacks_ms_max * 1000
        self._search_us = limits.parent_search_ms_max * 1000
        self._cut_off_us = NEVER_US
        """When a learner without a parent counts as cut off. An ordinary failover ends sooner."""
        self._searched_us = NEVER_US if has_restarted else 0
        """When a restarted learner will have tried all candidates; 0 once it has had a path."""
        self.was_stranded = False
        """Whether the learner has been stranded since it last had a path. The restored hosts may only be restarting."""
        self._has_stranded_parent = False
        """Stays set without a parent, since a learner behind a firewall has no other evidence."""

    def update(self, parents: list[Upstream], now_us: int) -> int:
        """Recompute ``value`` from the states of the current parents. Returns when to call this again."""
        self._searched_us = min(self._searched_us, now_us + self._search_us + self._grace_us)
        self._cut_off_us = NEVER_US if parents else min(self._cut_off_us, now_us + self._grace_us)
        if any(each < Upstream.CUT_OFF for each in parents):
            self.value, self._has_stranded_parent, self._searched_us = Upstream.CONNECTED, False, 0
            self.was_stranded = False
            self.refusing.clear()
            return NEVER_US
        if parents:
            self._has_stranded_parent = Upstream.STRANDED in parents
        is_stranded = self._has_stranded_parent or bool(self.refusing)
        # After a restart, a refusal counts at once, or new routers would choose the former cluster in the meantime.
        may_wait = self.value is Upstream.CONNECTED or (self.value is Upstream.UNKNOWN and not is_stranded)
        if may_wait and not parents and now_us < self._cut_off_us:
            return self._cut_off_us
        self.value = Upstream.STRANDED if is_stranded else Upstream.CUT_OFF
        self.was_stranded |= is_stranded
        return NEVER_US

    def is_undecided(self, now_us: int) -> bool:
        """Returns whether the learner has just restarted without a path, and may yet find that it is stranded."""
        return now_us < self._searched_us


class RefusedLearners:
    """The learners of another cluster that this process of a restored cluster has recently refused."""

    def __init__(self, limits: Limits) -> None:
        self._count_max = limits.descendants_max
        self._age_us_max = REFUSAL_SEARCHES * limits.parent_search_ms_max * 1000
        self._refused_us: dict[HostId, int] = {}
        """The time of each learner's latest refusal, oldest first."""

    def add(self, learner: HostId, now_us: int) -> None:
        self.remove(learner)
        self._refused_us[learner] = now_us
        if len(self._refused_us) > self._count_max:
            del self._refused_us[next(iter(self._refused_us))]

    def remove(self, learner: HostId) -> None:
        self._refused_us.pop(learner, None)

    def current(self, now_us: int) -> tuple[HostId, ...]:
        return tuple(sorted([host for host, at_us in self._refused_us.items() if now_us - at_us < self._age_us_max]))
