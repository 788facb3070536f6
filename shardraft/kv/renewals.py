"""Renewals: new expiry times for large values, held apart from the values.

A record contains its key's expiry time. If ``keep`` rewrote every record, a log entry of a few kilobytes could produce
gigabytes. So for a large value it only records a renewal, which readers combine with the unchanged record.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import attrs

from shardraft.kv.buffer import ENTRY_BYTES
from shardraft.kv.commands import Expiring, Expiry, Stored
from shardraft.types import Revision

REWRITTEN_VALUE_BYTES_MAX: Final = 1024
"""``keep`` rewrites values up to this size, so a full batch of keeps writes no more than a full batch of puts.

Part of the storage format: readers look for renewals of larger values only.
"""
RENEWALS_LEVEL: Final = 2
"""From this feature level on, the store saves renewals as such. Below it, a flush has to rewrite their values."""
RENEWED_BYTES_MAX: Final = 16 << 20
"""Below that level, a batch that renews more bytes of large values than this is refused as TooLarge."""
LOW_DISK_RENEWED_BYTES_MAX: Final = 4096
"""The same limit while the leader is low on disk space."""


@attrs.frozen(slots=True)
class Renewal:
    """The key expires at ``expires_ms`` if it is still at ``revision``; so later writes need not remove this."""

    revision: Revision
    expires_ms: int


def renewed(stored: Stored, renewal: Renewal | None) -> Stored:
    """``stored`` with the expiry time of ``renewal``, if that applies to it."""
    if renewal is None or renewal.revision != stored.revision:
        return stored
    return Expiring(stored.revision, stored.value, renewal.expires_ms)


class RenewalBuffer:
    """The unflushed renewals of one shard, in two layers like the write buffer. ``size_bytes`` is 0 without any."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._active: dict[bytes, Renewal] = {}
        self._flushing: dict[bytes, Renewal] = {}
        self._flushing_bytes = 0

    def add(self, key: bytes, renewal: Renewal, rewritten_bytes: int) -> None:
        """``rewritten_bytes`` take no memory. They count so that the buffer's limit also bounds a flush's disk use."""
        if key not in self._active:
            self.size_bytes += ENTRY_BYTES + len(key) + rewritten_bytes
        self._active[key] = renewal

    def apply_to(self, key: bytes, stored: Stored) -> Stored:
        """``stored`` with its current expiry time."""
        return renewed(stored, self._active.get(key) or self._flushing.get(key))

    def begin_flush(self, expiries: Mapping[Expiry, bool]) -> Mapping[bytes, Renewal]:
        """Move the renewals aside and return those whose expiry row is flushed too; the others are obsolete."""
        self._flushing = {key: each for key, each in self._active.items() if expiries[each.expires_ms, key]}
        self._active = {}
        self._flushing_bytes = self.size_bytes
        return self._flushing

    def end_flush(self) -> None:
        """The renewals that were moved aside are in the store."""
        self._flushing = {}
        self.size_bytes -= self._flushing_bytes
