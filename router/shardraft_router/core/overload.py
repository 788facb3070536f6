"""Slows down a router's new calls after an overloaded host has refused one (docs/protocol/overload.md).

A refusal costs the host nearly as much as a cheap request. So the surplus must wait in the router, where calls share
requests, and where those that time out cost the host nothing. Calls that continue earlier work are never held back.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from shardraft.errors import DeadlineExceeded, Overloaded, ShardraftError
from shardraft.kv.commands import ANY_REVISION, CHECK_RANGE, DELETE, KEEP
from shardraft.requests.error_texts import Reason, has_reason
from shardraft_router.core.calls import AtomicCall, Call, ReadCall, ReadGroup, SnapshotReadCall, UrgentWrite, WriteCall

CALM_US: Final = 5_000_000
"""A backoff ends after this long without a refusal."""
PAUSE_US_MIN: Final = 40_000
PAUSE_US_MAX: Final = 400_000
AMPLE_US: Final = 2_000_000
"""A call with this much time left is sent in its turn, so that patient callers do not overtake each other."""


def is_host_overloaded(error: ShardraftError | None) -> bool:
    return isinstance(error, Overloaded) and has_reason(error, Reason.HOST_OVERLOADED)


def write_continues(call: Call) -> bool:
    """Return whether ``call`` is a renewal, a release, or the commit of something that was read."""
    if isinstance(call, WriteCall):
        if call.kind == DELETE:
            return call.condition != ANY_REVISION or isinstance(call, UrgentWrite)
        return call.kind == KEEP
    if not isinstance(call, AtomicCall):
        return False
    is_blind = call.conditions.count(ANY_REVISION) == len(call.conditions) and CHECK_RANGE not in call.kinds
    return not is_blind or call.kinds.count(KEEP) == len(call.kinds)


def read_continues(call: ReadCall) -> bool:
    """Return whether ``call`` is a later step of a call, or of a task in the background."""
    group = call.group
    if isinstance(group, ReadGroup):
        return group.continues
    return group is not None or isinstance(call, SnapshotReadCall)  # Only a transaction that has run needs a snapshot.


class Backoff:
    """Limits the new requests in flight, with additive increase and multiplicative decrease.

    Below one request at a time, it inserts a pause between two requests. Unless ``is_active``, it limits nothing.
    """

    __slots__ = (
        "_answers", "_calm_us", "_limit", "_pause_us", "_pause_us_max", "_random", "_reduced_us", "cause",
        "is_active", "resume_us",
    )  # fmt: skip

    def __init__(self, random: Random, pause_us_max: int = PAUSE_US_MAX) -> None:
        self._pause_us_max = pause_us_max
        self._random = random
        self.is_active = False
        self.cause: ShardraftError | None = None
        """The last refusal. It explains the timeout of a call that the backoff has held back."""
        self.resume_us = 0
        """The end of the current pause."""
        self._calm_us = 0
        self._limit = 0
        self._pause_us = 0
        self._answers = 0
        """The answers since the limit last changed."""
        self._reduced_us = 0

    def refused(self, error: ShardraftError, in_flight: int, sent_us: int, now_us: int) -> None:
        """Record the refusal of a request that was one of ``in_flight``."""
        if not self.is_active:
            # The load may be many times the capacity, so the first decrease is larger than the later ones.
            self.is_active, self._limit, self._pause_us, self._reduced_us = True, max(1, in_flight // 3), 0, 0
        if is_host_overloaded(error):  # Timeouts alone may have another cause, so they do not prolong the backoff.
            self.cause, self._calm_us = error, now_us + CALM_US
        if sent_us >= self._reduced_us:  # Earlier requests say nothing about the current limit.
            self._reduced_us, self._answers = now_us, 0
            if self._limit > 1:
                self._limit = max(1, 2 * min(self._limit, in_flight) // 3)
            else:
                self._pause_us = min(max(2 * self._pause_us, PAUSE_US_MIN), self._pause_us_max)
        self._pause(now_us)

    def answered(self, now_us: int) -> None:
        if self._pause_us:
            self._pause_us = self._pause_us * 7 // 8 if 4 * self._pause_us >= PAUSE_US_MIN else 0
            self._pause(now_us)
            return
        self._answers += 1
        if self._answers >= 2 * self._limit:
            self._limit, self._answers = self._limit + 1, 0

    def _pause(self, now_us: int) -> None:
        if self._pause_us:
            # The jitter keeps routers that were refused together from returning together.
            self.resume_us = now_us + self._pause_us * self._random.randint(3, 5) // 4

    def explains(self, error: ShardraftError) -> bool:
        """Return whether overload has caused ``error``. If so, asking another host would only add load."""
        return is_host_overloaded(error) or (self.is_active and isinstance(error, DeadlineExceeded))

    def end_if_calm(self, now_us: int) -> None:
        if now_us >= self._calm_us:
            self.is_active, self.cause = False, None

    def allows(self, in_flight: int, now_us: int) -> bool:
        """Return whether a new request may be sent besides ``in_flight`` others."""
        return in_flight < self._limit and now_us >= self.resume_us

    def deadline_us_min(self, calls: Sequence[Call], now_us: int) -> int:
        """Return the earliest deadline with which one of ``calls`` is sent.

        In a long queue, the oldest calls would time out on their way, and waste the host's time. The call with the most
        time left always qualifies.
        """
        latest_us = now_us
        for call in calls:
            if not call.done:
                latest_us = max(latest_us, call.deadline_us)
        return now_us + min((latest_us - now_us) * 4 // 5, AMPLE_US)
