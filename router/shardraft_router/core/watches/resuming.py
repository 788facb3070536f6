"""Completes the group inside which a watch resumes (docs/protocol/cuts.md, "Tokens")."""

from __future__ import annotations

from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.watches.cohorts import Change, GroupOrigin, Watcher
from shardraft_router.core.watches.positions import UNWATCHED, position_of, progress_after


class GroupRest:
    """Collects the changes in ``watcher.rest``. ``reader`` is a new watcher of the same keys, which fetches them.

    The reader has no gate, and all else that it receives is dropped. So the group needs no more memory than it did
    when it was first released.
    """

    def __init__(self, watcher: Watcher, reader: Watcher) -> None:
        self._watcher = watcher
        self._reader = reader
        self._changes: list[list[Change]] = [[] for _ in watcher.rest]
        ranges = position_of([(run[0], 0) for run in watcher.rest], UNWATCHED)
        reader.floor, reader.parts, reader.is_urgent = watcher.floor.joined(ranges), watcher.parts, True

    @property
    def is_complete(self) -> bool:
        position = self._reader.position()
        return all(position.lowest(keys) >= last for keys, _, last in self._watcher.rest)

    def collect(self, shard_map: ShardMap) -> None:
        while self._reader.backlog:
            change = self._reader.pop()
            routing_key = shard_map.routing_key(change.key)
            for number, (keys, first, last) in enumerate(self._watcher.rest):
                if first <= change.revision <= last and keys.holds(routing_key):
                    self._changes[number].append(change)
                    break

    def deliver(self) -> None:
        """Queue the rest as one group, and advance the watcher past it."""
        watcher = self._watcher
        origin: GroupOrigin | None = None
        for number, changes in enumerate(self._changes):
            if changes:
                known = (watcher.floor,)
                origin = GroupOrigin(watcher.cluster_id, watcher.keys, known, watcher.parts, watcher.rest, number, True)
                # The halves of a later split were fetched apart, but a token passes the revisions of both.
                for change in sorted(changes, key=_revision_of):
                    watcher.push(Change(change.key, change.value, change.revision, origin))
        if origin is not None:
            origin.last = watcher.backlog[-1].revision
        reached = progress_after(watcher.floor, watcher.parts + watcher.rest)
        watcher.floor, watcher.parts, watcher.rest = reached.position, reached.parts, ()


def _revision_of(change: Change) -> int:
    return change.revision
