"""Delays a shard's expiry for the writes that may renew a TTL, but had to wait for the disk (``cold_writes``).

A *cutoff* is a time of the log. Keys that were due only after it do not expire yet, unless the leader knows that no
such write names them (docs/protocol/expiry.md).
"""

from __future__ import annotations

from itertools import chain
from operator import attrgetter
from typing import Final

from shardraft.host.serving.pending import Pending, PendingRequests
from shardraft.kv.commands import Batch
from shardraft.kv.expiries import NEVER_MS

RETRY_US: Final = 2_000_000
"""How long a cutoff outlasts the failure of its write, a change of leader or a split. That leaves time for a retry."""
_OPERATIONS: Final = attrgetter("kinds", "keys", "values", "conditions")


class _Cutoff:
    def __init__(self, time_ms: int, pending: Pending, batch: Batch, deadline_us: int) -> None:
        self.time_ms = time_ms
        self.pending = pending
        self.batch = batch
        self.deadline_us = deadline_us

    def is_needed(self, since_us: int, overloaded_us: int) -> bool:
        """Return whether the write has no result yet, or a write that arrives at ``since_us`` may be its retry.

        A router divides and regroups a refused batch, so the refusal at ``overloaded_us`` may have been a retry too.
        """
        failed_us = self.pending.failed_us
        if failed_us < 0:
            return not self.pending.answered
        return since_us < max(failed_us, min(overloaded_us, self.deadline_us)) + RETRY_US

    def is_repeated_by(self, batch: Batch) -> bool:
        return self.pending.failed_us >= 0 and _OPERATIONS(batch) == _OPERATIONS(self.batch)


class Cutoffs:
    """The cutoffs of one shard. Arguments named ``time_us`` are in the log's time, and the others in the host's."""

    def __init__(self, requests: PendingRequests) -> None:
        self._requests = requests
        self._own: list[_Cutoff] = []
        """The cutoffs of the writes that have waited at this leader."""
        self._inherited_ms = NEVER_MS
        self._inherited_until_us = 0

    def add(self, pending: Pending, batch: Batch, deadline_us: int, time_us: int) -> None:
        """Spare the keys that are not due yet, until ``pending`` has its result."""
        # This may be the retry of a write that has waited at another leader.
        time_ms = min(time_us // 1000, self._inherited_cutoff_ms(time_us))
        self._own.append(_Cutoff(time_ms, pending, batch, deadline_us))

    def applied(self, batch: Batch) -> None:
        """Drop the cutoffs of the failed writes that need no retry, because ``batch`` is the same or repeats them."""
        if self._own:
            self._own = [each for each in self._own if not each.is_repeated_by(batch)]

    def release(self, now_us: int) -> None:
        """Drop the cutoffs of the writes that have a result, or have failed long enough ago."""
        if not self._own:
            return
        # Any write that arrived soon after a failure may be the caller's retry, and may still wait.
        since_us = min([each.pending.arrived_us for each in self._own if not each.pending.answered], default=now_us)
        self._own = [each for each in self._own if each.is_needed(since_us, self._requests.overloaded_us)]

    def earliest_ms(self, time_us: int) -> int:
        """Return the earliest cutoff, including an inherited one, or ``NEVER_MS``."""
        return min(self.own_ms(), self._inherited_cutoff_ms(time_us))

    def own_ms(self) -> int:
        """Return the earliest cutoff of the writes that have waited at this leader, or ``NEVER_MS``."""
        return min([each.time_ms for each in self._own]) if self._own else NEVER_MS

    def spared_keys(self, time_us: int) -> set[bytes] | None:
        """Return the keys that the cutoffs protect, or None while an inherited cutoff protects unknown keys."""
        if self._inherited_cutoff_ms(time_us) < NEVER_MS:
            return None
        return set(chain.from_iterable([each.batch.keys for each in self._own]))

    def _inherited_cutoff_ms(self, time_us: int) -> int:
        return self._inherited_ms if time_us < self._inherited_until_us else NEVER_MS

    def inherit(self, cutoff_ms: int, time_us: int) -> None:
        """Keep another leader's cutoff from ``time_us`` on, also for the retries that have arrived already."""
        self._inherited_ms, self._inherited_until_us = cutoff_ms, time_us + RETRY_US
        for cutoff in self._own:
            cutoff.time_ms = min(cutoff.time_ms, cutoff_ms)

    def hand_over(self, time_us: int) -> None:
        """Treat all cutoffs as inherited, because the leadership has ended or the shard has split."""
        if self._own:
            self.inherit(self.earliest_ms(time_us), time_us)
            self._own = []
