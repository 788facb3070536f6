"""Tracks whether the hosts can check at a commit that a key has no TTL (``LEVEL_TTL_CHECKS``)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.levels import LEVEL_TTL_CHECKS
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.reservations import Pause

ASK_INTERVAL_US: Final = 10_000_000
"""How often commits ask for the feature level again while it is too low."""
ANSWER_US_MAX: Final = 1_000_000
"""How long commits wait for the answer. The host that was asked may be silent, while their leaders are not."""


class TtlChecks:
    """The feature level arrives with the shard map.

    A new cluster reaches its level only just after it has started, and a router may have fetched the map before that.
    So a commit asks again before it omits its checks.
    """

    def __init__(self, exchange: Exchange) -> None:
        self.are_in_use = False
        """It stays True, because a level never falls. A leader that has not heard of it yet asks for a retry."""
        self._exchange = exchange
        self._ask_us = 0
        self._answer_due_us = 0
        self._waiting: list[Callable[[], object]] = []

    def level_reported(self, level: int) -> None:
        self.are_in_use = self.are_in_use or level >= LEVEL_TTL_CHECKS
        waiting, self._waiting, self._answer_due_us = self._waiting, [], 0
        for wake in waiting:
            wake()

    def is_settled(self, now_us: int) -> bool:
        """Returns whether a commit may rely on ``are_in_use`` without ``settle``."""
        return self.are_in_use or self._answer_due_us <= now_us < self._ask_us

    def settle(self, clock: Callable[[], int], wake: Callable[[], object], deadline_us: int) -> Steps:
        """Wait for a recent report of the level, for at most half of the time until ``deadline_us``."""
        now_us = clock()
        if now_us >= self._ask_us:
            self._ask_us, self._answer_due_us = now_us + ASK_INTERVAL_US, now_us + ANSWER_US_MAX
            self._exchange.map_is_stale = True
        until_us = min(self._answer_due_us, (now_us + deadline_us) // 2)
        self._waiting.append(wake)
        while self._answer_due_us and clock() < until_us:
            yield Pause(until_us)
