"""How long a leader's entries take to commit (docs/protocol/raft.md, "Slow disks").

That time shows how fast the disks of a majority are. The leader compares its own disk with it, and extends the timeouts
that include a write.
"""

from __future__ import annotations

from typing import Final

from shardraft.types import Index

MEMORY_US: Final = 10_000_000
"""How long a slow commit is remembered."""


class CommitTimer:
    """Times one entry after another. It is read only at heartbeats, so a commit between two of them counts as 0."""

    __slots__ = ("_began_us", "_index", "_slow", "waited_us")

    def __init__(self) -> None:
        self._index: Index = 0
        """The entry that is being timed."""
        self._began_us = 0
        self.waited_us = 0
        """How long that entry had been uncommitted at the last ``update``."""
        self._slow: list[tuple[int, int]] = []
        """When each recent commit ended, and how long it took. The times ascend, and the durations descend."""

    def update(self, commit_index: Index, last_index: Index, now_us: int) -> None:
        """Continue to time the current entry or, if it is committed, start with the log's last entry."""
        if commit_index < self._index:
            self.waited_us = now_us - self._began_us
            return
        if self.waited_us:
            took_us = now_us - self._began_us
            self._slow = [each for each in self._slow if each[1] > took_us and now_us - each[0] < MEMORY_US]
            self._slow.append((now_us, took_us))
        self._index, self._began_us, self.waited_us = last_index, now_us, 0

    def completed_us(self, now_us: int) -> int:
        """Return the longest time that a commit within the last ``MEMORY_US`` took."""
        for ended_us, took_us in self._slow:
            if now_us - ended_us < MEMORY_US:
                return took_us
        return 0

    def longest_us(self, now_us: int) -> int:
        """Return ``completed_us``, or the wait of the current entry if that is longer."""
        return max(self.completed_us(now_us), self.waited_us)
