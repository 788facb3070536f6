"""The planner's timers for a shard: the cooldown after a split, and the backoff after a cancelled split.

The shard's hosts run these timers and report them, so a new coordinator and ``shardraft plan`` see them too.
"""

from __future__ import annotations

from typing import Final

from shardraft.host.context import HostContext
from shardraft.types import ShardId

_FIRST_RETRY_POLLS: Final = 4
"""The backoff after a first cancelled split, in units of ``poll_ms``.

It doubles with each further cancellation, up to ``target_backoff_ms``.
"""


class SplitTimers:
    """Detects completed and cancelled splits by comparing each replica with its state at the previous host report.

    Every split begins by collecting host reports, so the state before the split has been recorded.
    """

    def __init__(self, context: HostContext) -> None:
        self._counters = context.outbox.counters
        self._config = context.config.planner
        self._voters = context.voters
        self._seen: dict[ShardId, tuple[int, bytes, bytes]] = {}
        """Each replica's epoch, the end of its key range and its lineage, at the previous report."""
        self._together_until_us: dict[ShardId, int] = {}
        """Until when the planner keeps each half of a split on the same hosts as the other half."""
        self._retries: dict[ShardId, tuple[int, int]] = {}
        """For each shard, the length of its latest backoff in milliseconds, and the time at which that backoff ends."""

    def review(self, now_us: int) -> None:
        """Start the timers for completed and cancelled splits."""
        before, self._seen = self._seen, {}
        for shard, voter in self._voters.items():
            machine = voter.machine
            if voter.awaits_split_state:
                continue
            self._seen[shard] = machine.epoch, machine.key_range.end, machine.lineage
            epoch, end, lineage = before.get(shard, self._seen[shard])
            if end != machine.key_range.end:
                self._retries.pop(shard, None)
                for half in (shard, machine.splits.child):
                    self._together_until_us[half] = now_us + 1000 * self._config.split_cooldown_ms
            elif epoch != machine.epoch and lineage == machine.lineage:  # A recovery advances the epoch too.
                self._counters.splits_cancelled += 1
                doubled_ms = 2 * self._retries.get(shard, (0, 0))[0]
                wait_ms = min(doubled_ms or _FIRST_RETRY_POLLS * self._config.poll_ms, self._config.target_backoff_ms)
                self._retries[shard] = wait_ms, now_us + 1000 * wait_ms

    def together_ms(self, shard: ShardId, now_us: int) -> int:
        return max(0, self._together_until_us.get(shard, 0) - now_us) // 1000

    def retry_ms(self, shard: ShardId, now_us: int) -> int:
        return max(0, self._retries.get(shard, (0, 0))[1] - now_us) // 1000
