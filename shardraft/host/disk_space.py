"""What a host does on low disk space: it gives up its leaderships, and as a last resort refuses writes.

A full disk ends the process, and a leader that refuses writes makes its shard unavailable although another host could
accept them. So leaders transfer to hosts with enough space (``raft.transfer``). If there is none, puts are refused,
while deletes may still use a reserve. Independently, logs are compacted sooner as free space shrinks
(``host.compaction``). A learner pauses its replication instead of refusing writes.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded, ShardraftError
from shardraft.host.context import HostContext
from shardraft.host.turn import DiskSpaceLogEvent, DiskUsage
from shardraft.host.voter import Voter
from shardraft.requests import DiskStatus, Refused, WriteRequest
from shardraft.requests.admin import AT_QUOTA

RETRY_MS: Final = 1000
"""The retry delay that a client is given when its write is refused for lack of disk space."""
_STATE_SHARE_REGAINED: Final = 16
"""After the stored state has reached ``state_bytes_max``, it counts as full until 1/16 of that limit is free again, or
``disk_regained_bytes`` if that is less.
"""
LEARNER_RESERVE_BYTES: Final = 128 << 20
"""A learner pauses this far below its quota, or at half of a smaller one.

Half of the reserve is for the entries that it has already received, and half for its last flush and merge.
"""
_BUFFERS_PER_ROOM: Final = 64
"""A learner's write buffer is at most this fraction of its unused quota. A flush can have twice that size, and a merge
rewrites eight flushes into half-empty pages before it frees them.
"""


class DiskSpaceMonitor:
    """Decides whether this host is low on disk space, and notifies its voters."""

    __slots__ = (
        "_deletes_fit",
        "_disk_is_low",
        "_host",
        "_learner",
        "_limits",
        "_outbox",
        "_reserve_bytes",
        "_state_is_full",
        "_touch",
        "_voters",
        "usage",
    )

    def __init__(self, context: HostContext) -> None:
        self.usage: DiskUsage | None = None
        """The latest measurement, or None before the first."""
        self._host = context.host
        self._learner = context.tree.learner
        self._limits = context.config.limits
        self._voters = context.voters
        self._outbox = context.outbox
        self._touch = context.touch
        reserve_bytes = min(LEARNER_RESERVE_BYTES, self._limits.state_bytes_max // 2)
        self._reserve_bytes = 0 if self._learner is None else reserve_bytes
        self._disk_is_low = False
        self._state_is_full = False
        self._deletes_fit = True

    @property
    def is_low(self) -> bool:
        """Whether the disk is nearly full or the state is at its limit, so that other hosts should lead if they can."""
        return self._disk_is_low or self._state_is_full

    def spare_bytes(self) -> int:
        """The free disk space above the reserve ``disk_free_bytes_min``. Before the first measurement, this is 1."""
        return 1 if self.usage is None else self.usage.disk_bytes - self._limits.disk_free_bytes_min

    def learner_buffer_bytes_max(self, usage: DiskUsage) -> int:
        """Return the size of write buffer that keeps a learner within its quota, or 0 if it must apply nothing.

        A paused learner applies the entries that it has for as long as they fit, because a recovery waits for them.
        """
        room_bytes = self._limits.state_bytes_max - usage.state_bytes
        return 0 if room_bytes < self._reserve_bytes // 2 else room_bytes // _BUFFERS_PER_ROOM

    def measured(self, usage: DiskUsage, now_us: int) -> None:
        """Update ``is_low`` from a new measurement, with hysteresis, and notify the voters of a change."""
        limits = self._limits
        was_low = self.is_low
        self.usage = usage
        regained_bytes = limits.disk_regained_bytes if self._disk_is_low else 0
        disk_bytes_min = limits.disk_free_bytes_min + regained_bytes
        is_outside_low = usage.disk_bytes < limits.disk_free_bytes_min // 2 + regained_bytes
        self._disk_is_low = is_outside_low or usage.disk_bytes + usage.unused_bytes < disk_bytes_min
        self._deletes_fit = usage.disk_bytes >= limits.delete_free_bytes_min
        state_bytes_max = limits.state_bytes_max - self._reserve_bytes
        if self._state_is_full:
            state_bytes_max -= min(limits.disk_regained_bytes, state_bytes_max // _STATE_SHARE_REGAINED)
        self._state_is_full = usage.state_bytes >= state_bytes_max
        for voter in self._voters.values():
            self.notify(voter, now_us)
        if self.is_low is not was_low:
            self._outbox.log_events.append(DiskSpaceLogEvent(self.is_low, self._free_bytes(usage), self.reason()))

    def notify(self, voter: Voter, now_us: int) -> None:
        """Notify ``voter`` if its view of whether the host is low on disk space is outdated."""
        if voter.raft.lacks_space is not self.is_low:
            voter.raft.space_changed(self.is_low, now_us)
            self._touch(voter)

    def refusal(self, voter: Voter, request: WriteRequest) -> ShardraftError | None:
        """Return the error for a write while the host is low on disk space, or None to let ``voter`` handle it.

        A follower redirects the write anyway. A leader that is about to transfer its leadership does not refuse it
        either, since the next leader takes over the writes. Deletes pass while the reserve lasts.
        """
        leading = voter.raft.leading
        if leading is None or leading.transfer.will_transfer or (self._deletes_fit and voter.only_deletes(request)):
            return None
        what = "deletes only" if self._deletes_fit else "no writes"
        text = f"host {self._host} takes {what}, and no other host has more disk space: {self.reason()}"
        return Overloaded(text, retry_after_ms=RETRY_MS, shard=voter.shard)

    def reason(self) -> str:
        """Describe why the host is low on disk space. Empty if it is not."""
        usage, limits = self.usage, self._limits
        if usage is None or not self.is_low:
            return ""
        if not self._disk_is_low:
            held, quota = _mib(usage.state_bytes), _mib(limits.state_bytes_max)
            if self._reserve_bytes:
                usable = _mib(limits.state_bytes_max - self._reserve_bytes)
                return f"its state holds {held}, and a learner pauses at {usable} of a quota of {quota} {AT_QUOTA}"
            return f"its state holds {held} of {quota} {AT_QUOTA}"
        unused = f" and {_mib(usage.unused_bytes)} in the state's file" if usage.unused_bytes >> 20 else ""
        return f"its disk has {_mib(usage.disk_bytes)} left{unused}, and {_mib(limits.disk_free_bytes_min)} are needed"

    def status(self) -> DiskStatus:
        """Return the free space, and which writes this host refuses in shards that no other host can lead."""
        usage = self.usage
        reason = self.reason() or ("" if self._learner is None else self._learner.storage_failure())
        if usage is None:
            return DiskStatus(reason=reason)
        refused = Refused.NOTHING
        if self.is_low and self._voters:
            refused = Refused.PUTS if self._deletes_fit else Refused.WRITES
        return DiskStatus(self._free_bytes(usage), refused, reason)

    def _free_bytes(self, usage: DiskUsage) -> int:
        room_bytes = self._limits.state_bytes_max - self._reserve_bytes - usage.state_bytes
        return min(usage.disk_bytes + usage.unused_bytes, max(0, room_bytes))


def _mib(size: int) -> str:
    return f"{size >> 20:,} MiB"
