"""The log's time in a local store, which never pauses (docs/protocol/expiry.md, "The log's time").

A cluster stops this time during an outage, to protect clients that could not renew their keys. A local store is closed
most of the time, so with that rule its keys would never expire.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from shardraft.host.voter import Voter
from shardraft.types import ShardId


class LocalTime:
    """Ties each shard's log time to the host's clock.

    ``recorded_us`` has the offsets of the previous run, converted to the clock of this one. It is empty if they are
    unknown; each shard then continues from its last entry.
    """

    def __init__(self, recorded_us: Mapping[ShardId, int], now_us: int) -> None:
        self._recorded_us = recorded_us
        self._started_us = now_us
        self.offsets_us: dict[ShardId, int] = {}
        """By shard, its log time minus the host time. An offset does not change while the host runs."""

    def add(self, voter: Voter, ancestors: list[ShardId], now_us: int) -> None:
        """Set the offset of a new voter. ``ancestors`` are the shards that it was split from, nearest first."""
        # The child of a split has its parent's time. A record lacks the children that were created after it.
        known = self.offsets_us if voter.awaits_split_state else self._recorded_us
        offset_us = voter.raft.last_time_us() - now_us  # The lower bound, because the log's time never decreases.
        for shard in [voter.shard, *ancestors]:
            if shard in known:
                offset_us = max(offset_us, known[shard])
                break
        self.offsets_us[voter.shard] = voter.raft.clock.offset_us = offset_us

    def has_overdue_keys(self, voters: Iterable[Voter]) -> bool:
        """Returns whether a key that was due when the host started may still exist."""
        for voter in voters:
            if voter.stopped or not (voter.raft.is_sole_voter or voter.awaits_split_state):
                continue  # This host alone cannot expire the shard's keys.
            machine = voter.machine
            # The expiry index is complete only when all entries of earlier terms are applied.
            if voter.raft.leading is None or machine.last_applied_term != voter.raft.term:
                return True
            if 1000 * machine.expiries.earliest_ms <= self._started_us + self.offsets_us[voter.shard]:
                return True
        return False
