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
from shardraft.shards.keyspace import RENEWAL_MARKER_SUFFIX
from shardraft.types import HostId
from shardraft_router.core.calls import (
    AtomicCall,
    Call,
    ReadCall,
    ReadGroup,
    SnapshotReadCall,
    UrgentAtomicCall,
    UrgentWrite,
    WriteCall,
)

CALM_US: Final = 5_000_000
"""A backoff ends after this long without a refusal."""
PAUSE_US_MIN: Final = 40_000
"""The first pause. It follows a refusal at a limit of one request."""
PAUSE_US_MAX: Final = 1_600_000
AMPLE_US: Final = 2_000_000
"""A call with this much time left is not stale, so that patient callers do not overtake each other."""
_STALE_SHARE: Final = 4 / 5
"""Otherwise a call is stale once it has only this share of the time that it had when the backoff first saw it."""
_FIRST_LIMIT_SHARE: Final = 1 / 3
"""The share of the requests in flight at which the limit starts. The load may be many times the host's capacity."""
_LIMIT_DECREASE: Final = 2 / 3
"""The factor by which each round of refusals reduces the limit."""
_ROUNDS_PER_INCREASE: Final = 2
"""The limit grows by one after this many times its value in answers."""
_PAUSE_INCREASE: Final = 2
"""The factor by which each round of refusals lengthens the pause."""
_PAUSE_DECREASE: Final = 7 / 8
"""The factor by which each answer shortens the pause."""
_NEGLIGIBLE_PAUSE_US: Final = 10_000
"""An answer ends a pause that is shorter than this."""
_JITTER_STEP: Final = 1 / 8
_JITTER_STEPS_MAX: Final = 2
"""A pause varies by up to this many steps, so that routers that were refused together do not return together."""
_PRUNING_GROWTH: Final = 2
"""Finished calls are forgotten once the remembered calls have grown by this factor, which keeps the cost linear."""


def is_host_overloaded(error: ShardraftError | None) -> bool:
    return isinstance(error, Overloaded) and has_reason(error, Reason.HOST_OVERLOADED)


def write_continues(call: Call) -> bool:
    """Return whether ``call`` is a renewal, a release, or the commit of something that was read."""
    if isinstance(call, WriteCall):
        if call.kind == DELETE:
            return call.condition != ANY_REVISION or isinstance(call, UrgentWrite)
        # The renewal of a claim with an id begins with the put of its marker.
        return call.kind == KEEP or (isinstance(call, UrgentWrite) and call.key.endswith(RENEWAL_MARKER_SUFFIX))
    if not isinstance(call, AtomicCall):
        return False
    if isinstance(call, UrgentAtomicCall):
        return call.kinds[0] == KEEP  # A new claim with an id has a condition too, but has read nothing.
    is_blind = call.conditions.count(ANY_REVISION) == len(call.conditions) and CHECK_RANGE not in call.kinds
    return not is_blind or call.kinds.count(KEEP) == len(call.kinds)


def read_continues(call: ReadCall) -> bool:
    """Return whether ``call`` is a later step of a call, or of a task in the background."""
    group = call.group
    if isinstance(group, ReadGroup):
        return group.continues
    return group is not None or isinstance(call, SnapshotReadCall)  # Only a transaction that has run needs a snapshot.


class Backoff:
    """Limits the new requests in flight in each lane, with additive increase and multiplicative decrease.

    Below one request at a time, all lanes pause together. Unless ``is_active``, it limits nothing.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self.is_active = False
        self.cause: ShardraftError | None = None
        """The last refusal. It explains the timeout of a call that the backoff has held back."""
        self._resume_us = 0
        self._sent_us = -1
        """When calls were last chosen. The other lanes of the same flush may send too, although a pause has begun."""
        self._calm_us = 0
        self._limit = 0
        self._pause_us = 0
        self._answers = 0
        """The answers since the limit last changed."""
        self._reduced_us = 0
        self._stale_us: dict[Call, int] = {}
        """For each call that was refused or held back, when it becomes *stale*: too short of time to be preferred."""
        self._pruned_count = 0

    def begin(self, in_flight: int, now_us: int) -> None:
        """Start the backoff, because ``in_flight`` requests were too many."""
        self.is_active, self._calm_us = True, now_us + CALM_US
        self._limit = max(1, int(in_flight * _FIRST_LIMIT_SHARE))
        self._pause_us = self._reduced_us = 0

    def refused(self, error: ShardraftError, calls: Sequence[Call], in_flight: int, sent_us: int, now_us: int) -> None:
        """Record the refusal of the request for ``calls``, which was one of ``in_flight``."""
        if not self.is_active:
            self.begin(in_flight, now_us)
        if is_host_overloaded(error):  # Timeouts alone may have another cause, so they do not prolong the backoff.
            self.cause, self._calm_us = error, now_us + CALM_US
        self._remember(calls, sent_us)
        self._sent_us = -1
        if sent_us >= self._reduced_us:  # Earlier requests say nothing about the current limit.
            self._reduced_us, self._answers = now_us, 0
            if self._limit > 1:
                self._limit = max(1, int(min(self._limit, in_flight) * _LIMIT_DECREASE))
            else:
                self._pause_us = min(max(_PAUSE_INCREASE * self._pause_us, PAUSE_US_MIN), PAUSE_US_MAX)
        self._pause(now_us)

    def answered(self, now_us: int) -> None:
        if self._pause_us:
            self._pause_us = int(self._pause_us * _PAUSE_DECREASE) if self._pause_us >= _NEGLIGIBLE_PAUSE_US else 0
            return
        self._answers += 1
        if self._answers >= _ROUNDS_PER_INCREASE * self._limit:
            self._limit, self._answers = self._limit + 1, 0

    def _pause(self, now_us: int) -> None:
        if self._pause_us:
            jitter = _JITTER_STEP * self._random.randint(-_JITTER_STEPS_MAX, _JITTER_STEPS_MAX)
            self._resume_us = now_us + int(self._pause_us * (1 + jitter))

    @property
    def is_pausing(self) -> bool:
        return self._pause_us > 0

    def explains(self, error: ShardraftError) -> bool:
        """Return whether overload has caused ``error``. If so, asking another host would only add load."""
        return is_host_overloaded(error) or (self.is_active and isinstance(error, DeadlineExceeded))

    def end_if_calm(self, now_us: int) -> None:
        if self.is_active and now_us >= self._calm_us:
            self.is_active = False
            self.cause = None
            self._stale_us = {}

    def choose(self, calls: Sequence[Call], in_flight: int, now_us: int) -> list[Call]:
        """Return those of a lane's new ``calls`` that may be sent now, besides ``in_flight`` requests.

        In a long queue, the oldest calls would time out on their way, and waste the host's time. So stale calls are
        sent only after a further pause in which no other call was.
        """
        self._remember(calls, now_us)
        if in_flight >= self._limit or (now_us < self._resume_us and now_us != self._sent_us):
            return []
        chosen = [call for call in calls if not call.done and now_us < self._stale_us[call]]
        if not chosen and now_us >= self._resume_us + self._pause_us and not in_flight:
            chosen = [call for call in calls if not call.done]
        if chosen and now_us != self._sent_us:
            self._sent_us = now_us
            self._pause(now_us)
        return chosen

    def wake_us(self, now_us: int) -> int:
        """Return when a lane whose calls were not chosen must try again, unless a reply arrives first."""
        for due_us in (self._resume_us, self._resume_us + self._pause_us):
            if due_us > now_us:
                return due_us
        return now_us + PAUSE_US_MIN

    def _remember(self, calls: Sequence[Call], seen_us: int) -> None:
        if len(self._stale_us) > _PRUNING_GROWTH * self._pruned_count:
            self._stale_us = {call: stale_us for call, stale_us in self._stale_us.items() if not call.done}
            self._pruned_count = len(self._stale_us)
        for call in calls:
            if call not in self._stale_us:
                left_us = call.deadline_us - seen_us
                self._stale_us[call] = call.deadline_us - min(int(left_us * _STALE_SHARE), AMPLE_US)


class Backoffs:
    """The backoff for writes and for reads of keys, and the hosts to which it applies.

    One overloaded host does not slow down the calls for the others. Once two have refused a request, all hosts share
    the backoff. With one each, a call that needs two hosts would start when either pause ends, and continue at both.
    """

    def __init__(self, random: Random) -> None:
        self.shared = Backoff(random)
        self._hosts: set[HostId] = set()
        self._inactive = Backoff(random)

    def of(self, host: HostId) -> Backoff:
        applies = self.shared.is_active and (host in self._hosts or len(self._hosts) > 1)
        return self.shared if applies else self._inactive

    def for_refusal_by(self, host: HostId) -> Backoff:
        if not self.shared.is_active:
            self._hosts.clear()
        self._hosts.add(host)
        return self.shared
