"""Limits the committed entries that all leaders of a host send to lagging followers in one turn.

Without it, a host that returns would get a full AppendEntries from every shard in each turn.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.types import NO_SHARD, ShardId

BACKLOG_ENTRIES_MAX: Final = 2048
BACKLOG_BYTES_MAX: Final = 8 << 20
"""These limit the time for encoding and sending, which follow the turn, so that its clock cannot measure them.

They exceed the new entries of a busy turn, so a follower also catches up under load.
"""


class BacklogBudget:
    """Admits shards to a turn until it has reached a limit, or ``has_time`` returns False."""

    def __init__(self, has_time: Callable[[], bool]) -> None:
        self.entries_max = BACKLOG_ENTRIES_MAX
        """The simulator lowers this, because its backlogs are short."""
        self.refused = NO_SHARD
        """The shard that was last refused in this turn. The caller must let each such shard go first in the next."""
        self._admitted = NO_SHARD
        self._has_time = has_time
        self._entries = 0
        self._bytes = 0

    def begin_turn(self) -> None:
        self.refused = self._admitted = NO_SHARD
        self._entries = self._bytes = 0

    def admits(self, shard: ShardId) -> bool:
        """Returns whether ``shard`` may send. Its followers get the same answer, so that none starves another."""
        if shard == self._admitted:
            return True
        if self._entries < self.entries_max and self._bytes < BACKLOG_BYTES_MAX and self._has_time():
            self._admitted = shard
            return True
        self.refused = shard
        return False

    def charge(self, entries: int, entry_bytes: int) -> None:
        self._entries += entries
        self._bytes += entry_bytes
