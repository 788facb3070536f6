"""Groups the writes of a contended lock's waiters, so that they do not delay its releases (docs/protocol/locks.md).

A lock passes on once per commit. Only ``turns_in_flight_max`` log batches are in flight, so if each waiter's write took
one, most releases would wait for an earlier sync before their own.
"""

from __future__ import annotations

from collections import deque
from typing import Final, TypeAlias

from shardraft.host.serving.pending import Pending
from shardraft.kv.commands import DELETE, KEEP, PUT_EXPIRING, Batch
from shardraft.requests.locks import CLAIM_ID_BYTES
from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX

GROUPS_MAX: Final = 2
"""The most uncommitted groups of one lock. The remaining log batches are left for its releases.

Releases and renewals are never delayed, and no write is while syncs take over 100 ms.
"""
DELAYED_BYTES_MAX: Final = 4096
"""A larger write is never delayed, because ``uncommitted_bytes_max`` does not count delayed writes."""

_RENEWAL: Final = bytes([KEEP, PUT_EXPIRING])
_WITHDRAWAL: Final = bytes([KEEP, DELETE])

Write: TypeAlias = tuple[Pending, Batch]


def _lock_of(batch: Batch) -> bytes:
    """Return the prefix of the lock whose queue ``batch`` only joins or gives up, or else an empty string."""
    kinds = batch.kinds
    if not kinds or (kinds[0] != PUT_EXPIRING and kinds[0] != KEEP) or LOCKS not in batch.keys[0]:
        return b""
    claims = [index for index, key in enumerate(batch.keys) if not key.endswith(RENEWAL_MARKER_SUFFIX)]
    if _RENEWAL in kinds:  # Without their markers, a renewal and a release would look like a withdrawal.
        return b""
    kinds = bytes([kinds[index] for index in claims])
    if not kinds or (kinds.count(PUT_EXPIRING) != len(kinds) and 2 * kinds.count(_WITHDRAWAL) != len(kinds)):
        return b""
    prefix = batch.keys[0][:-CLAIM_ID_BYTES]
    return prefix if all(batch.keys[index][:-CLAIM_ID_BYTES] == prefix for index in claims) else b""


class ClaimWrites:
    """The writes of waiters in one shard. A *group* is the writes of one lock that the leader appends together."""

    def __init__(self) -> None:
        self.groups: deque[tuple[bytes, Pending]] = deque()
        """The lock and the last write of each uncommitted group, oldest first."""
        self._group_counts: dict[bytes, int] = {}
        self._delayed: dict[bytes, list[Write]] = {}
        """By lock, the writes that will form its next group."""

    def delays(self, pending: Pending, batch: Batch, size_bytes: int) -> bool:
        """Return whether the write must wait for ``take_due``. Otherwise the caller must append it now."""
        lock = _lock_of(batch)
        if not lock or size_bytes > DELAYED_BYTES_MAX:
            return False
        count = self._group_counts.get(lock, 0)
        if count >= GROUPS_MAX:
            self._delayed.setdefault(lock, []).append((pending, batch))
            return True
        self._group_counts[lock] = count + 1
        self.groups.append((lock, pending))
        return False

    def take_due(self) -> list[Write]:
        """Return the writes whose wait is over, because an earlier group is answered."""
        due: list[Write] = []
        while self.groups and self.groups[0][1].answered:
            lock = self.groups.popleft()[0]
            writes = [write for write in self._delayed.pop(lock, []) if not write[0].answered]
            if writes:
                due += writes
                self.groups.append((lock, writes[-1][0]))
            elif self._group_counts[lock] > 1:
                self._group_counts[lock] -= 1
            else:
                del self._group_counts[lock]
        return due

    def take_all(self) -> list[Write]:
        """Return all delayed writes and forget the groups, because the leadership has ended."""
        delayed = [write for writes in self._delayed.values() for write in writes]
        self.groups.clear()
        self._group_counts.clear()
        self._delayed.clear()
        return delayed
