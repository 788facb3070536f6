"""What a host does when its disk has little room: others lead, and what makes room is still taken.

A host whose disk is full ends, and one that refuses what others could take stops their shards. So leaderships go to
hosts with room (``raft.transfer``). Where none has any, puts are refused, and deletes are taken out of a reserve. The
log gives way on its own: the less room there is, the sooner it is cut (``host.compaction``).
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded, ShardraftError
from shardraft.host.context import HostContext
from shardraft.host.turn import DiskSpaceLogEvent, DiskUsage
from shardraft.host.voter import Voter
from shardraft.requests import DiskStatus, Refused, WriteRequest

RETRY_MS: Final = 1000
"""What a client is asked to wait whose write finds no room anywhere."""
_STATE_SHARE_REGAINED: Final = 16
"""A state that was full has room again once a sixteenth of it, or ``disk_regained_bytes``, is free."""


class DiskSpaceMonitor:
    """Whether a host has room, which all its voters are told. ``usage`` is what was measured last, None before that."""

    __slots__ = (
        "_deletes_fit",
        "_disk_is_low",
        "_host",
        "_limits",
        "_outbox",
        "_state_is_full",
        "_touch",
        "_voters",
        "usage",
    )

    def __init__(self, context: HostContext) -> None:
        self.usage: DiskUsage | None = None
        self._host = context.host
        self._limits = context.config.limits
        self._voters = context.voters
        self._outbox = context.outbox
        self._touch = context.touch
        self._disk_is_low = False
        self._state_is_full = False
        self._deletes_fit = True

    @property
    def is_low(self) -> bool:
        """Whether this host should lead only what nobody else can."""
        return self._disk_is_low or self._state_is_full

    def spare_bytes(self) -> int:
        """Free disk space above the reserve; positive until it has been measured."""
        return 1 if self.usage is None else self.usage.disk_bytes - self._limits.disk_free_bytes_min

    def measured(self, room: DiskUsage, now_us: int) -> None:
        """So much room there is now."""
        limits = self._limits
        was_low = self.is_low
        self.usage = room
        regained_bytes = limits.disk_regained_bytes if self._disk_is_low else 0
        disk_bytes_min = limits.disk_free_bytes_min + regained_bytes
        is_outside_low = room.disk_bytes < limits.disk_free_bytes_min // 2 + regained_bytes
        self._disk_is_low = is_outside_low or room.disk_bytes + room.unused_bytes < disk_bytes_min
        self._deletes_fit = room.disk_bytes >= limits.delete_free_bytes_min
        state_bytes_max = limits.state_bytes_max
        if self._state_is_full:
            state_bytes_max -= min(limits.disk_regained_bytes, state_bytes_max // _STATE_SHARE_REGAINED)
        self._state_is_full = room.state_bytes >= state_bytes_max
        for voter in self._voters.values():
            self.tell(voter, now_us)
        if self.is_low is not was_low:
            self._outbox.log_events.append(DiskSpaceLogEvent(self.is_low, self._free_bytes(room), self._reason()))

    def tell(self, voter: Voter, now_us: int) -> None:
        """Let a voter know whether its host has room, if that is news."""
        if voter.raft.lacks_space is not self.is_low:
            voter.raft.space_changed(self.is_low, now_us)
            self._touch(voter)

    def refusal(self, voter: Voter, request: WriteRequest) -> ShardraftError | None:
        """Why ``voter`` does not take a write for want of room, if that is so; who does not lead has nothing to refuse.

        Nor has a leader that is about to make way: the next one takes what comes then.
        """
        leading = voter.raft.leading
        if leading is None or leading.transfer.will_transfer or (self._deletes_fit and voter.only_deletes(request)):
            return None
        what = "deletes only" if self._deletes_fit else "no writes"
        text = f"host {self._host} takes {what}, and no other host has more disk space: {self._reason()}"
        return Overloaded(text, retry_after_ms=RETRY_MS, shard=voter.shard)

    def _reason(self) -> str:
        room, limits = self.usage, self._limits
        if room is None or not self.is_low:
            return ""
        if not self._disk_is_low:
            return f"its state holds {_mib(room.state_bytes)} of {_mib(limits.state_bytes_max)} (state_bytes_max)"
        unused = f" and {_mib(room.unused_bytes)} in the state's file" if room.unused_bytes >> 20 else ""
        return f"its disk has {_mib(room.disk_bytes)} left{unused}, and {_mib(limits.disk_free_bytes_min)} are needed"

    def status(self) -> DiskStatus:
        """The room there is, and what this host refuses of what only it could take."""
        room = self.usage
        if room is None:
            return DiskStatus()
        refused = Refused.NOTHING
        if self.is_low and self._voters:
            refused = Refused.PUTS if self._deletes_fit else Refused.WRITES
        return DiskStatus(self._free_bytes(room), refused, self._reason())

    def _free_bytes(self, room: DiskUsage) -> int:
        return min(room.disk_bytes + room.unused_bytes, max(0, self._limits.state_bytes_max - room.state_bytes))


def _mib(size: int) -> str:
    return f"{size >> 20:,} MiB"
