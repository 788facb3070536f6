"""Decides from the summaries in the replies whether a read may be torn."""

from __future__ import annotations

from typing import TypeAlias

from shardraft.requests.data import ShardSummary
from shardraft.types import Revision, ShardId

Position: TypeAlias = tuple[bytes, bytes, Revision]
"""The start and the end of routing keys within one shard, and a revision up to which a read has their changes.

It names no shard, so that it stays valid after a split.
"""


class SeenRevisions:
    """Revisions that a router has seen in its shards. A router never changes clusters, so they stay valid."""

    def __init__(self) -> None:
        self.latest: dict[ShardId, Revision] = {}
        self._is_shared = False

    def freeze(self) -> dict[ShardId, Revision]:
        """Return the revisions that were seen so far. The result never changes."""
        self._is_shared = True
        return self.latest

    def add(self, shard: ShardId, revision: Revision) -> None:
        if self._is_shared:
            self.latest, self._is_shared = dict(self.latest), False
        self.latest[shard] = max(revision, self.latest.get(shard, 0))


class ReadSummary:
    """The summary of one read. It must be created before the read's first request is sent."""

    def __init__(self, seen: SeenRevisions) -> None:
        self.is_active = True
        """False once a reply has had no summary, or the read will not be repaired any more."""
        self.positions: list[Position] = []
        self._seen = seen
        self._seen_before = seen.freeze()
        self._bounds: dict[ShardId, tuple[Revision, Revision]] = {}
        """For each shard, the lowest revision and the highest bound on atomic writes."""
        self._has_recent_part = False
        self._has_recent_batch = False

    @property
    def may_be_torn(self) -> bool:
        return self.is_active and (self._has_recent_batch or (self._has_recent_part and len(self._bounds) > 1))

    def add(self, shard: ShardId, start: bytes, end: bytes, summary: ShardSummary | None) -> None:
        """Record a reply of ``shard``, which owned the routing keys from ``start`` to ``end``."""
        if summary is None:
            self.is_active = False
        if summary is None or not self.is_active:
            return
        revision, atomic, part = summary
        self.positions.append((start, end, revision))
        if part and part > self._seen_before.get(shard, 0):
            self._has_recent_part = True
            self._seen.add(shard, revision)
        earlier = self._bounds.get(shard)
        if earlier is not None:
            revision, atomic = min(revision, earlier[0]), max(atomic, earlier[1])
        self._bounds[shard] = revision, atomic
        if atomic > revision:
            self._has_recent_batch = True
