"""Watchers, and the cohorts in which they share their polls.

A cohort polls for the keys of all its members, from the lowest position of any. Each member has a ``floor`` and drops
what is at or below it. So any watchers can form a cohort at any time, and a reply costs only those whom it concerns.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from shardraft.errors import ShardraftError
from shardraft.requests import ShardChanges
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import Revision
from shardraft_router.core.watches.positions import UNWATCHED, WatchPosition, encode_token, position_of

CHANGE_BYTES: Final = 256
"""What a queued change costs in memory besides its key and value, about."""


class ChangeOrigin:
    """What a watcher knew when a page of changes to the routing keys ``shard`` came. Tokens are made on demand."""

    __slots__ = ("_cluster_id", "_keys", "_known", "_shard")

    def __init__(
        self, cluster_id: bytes, keys: KeyRange, known: Sequence[WatchPosition], shard: KeyRange | None
    ) -> None:
        self._cluster_id = cluster_id
        self._keys = keys
        self._known = known
        self._shard = shard

    def __reduce__(self) -> tuple[Any, ...]:
        return ChangeOrigin, (self._cluster_id, self._keys, self._known, self._shard)

    def token_after(self, revision: Revision) -> str:
        if not self._known:
            return encode_token(self._cluster_id, self._keys, None)
        position = position_of([] if self._shard is None else [(self._shard, revision)], 0)
        for known in self._known:
            position = position.joined(known)
        return encode_token(self._cluster_id, self._keys, position)

    def token_before(self, revision: Revision) -> str:
        if self._shard is None:
            return encode_token(self._cluster_id, self._keys, None)
        return self.token_after(revision - 1)


class Change:
    """``key`` got ``value`` at ``revision``; a value of None says that it was deleted or has expired."""

    __slots__ = ("_origin", "key", "revision", "value")

    def __init__(self, key: bytes, value: bytes | None, revision: Revision, origin: ChangeOrigin) -> None:
        self.key = key
        self.value = value
        self.revision = revision
        self._origin = origin

    @property
    def token(self) -> str:
        """Resumes a watch of the same keys right after this change, in any router of the cluster."""
        return self._origin.token_after(self.revision)

    def __reduce__(self) -> tuple[Any, ...]:
        """Without this, a compiled class can be neither copied nor pickled."""
        return Change, (self.key, self.value, self.revision, self._origin)

    def __repr__(self) -> str:
        return f"Change(key={self.key!r}, value={self.value!r}, revision={self.revision})"


class WatcherOwner(Protocol):
    """What a watcher needs of those who poll for it."""

    def join(self, watcher: Watcher) -> None: ...

    def forget(self, watcher: Watcher) -> None: ...


class Watcher:
    """One watch of the user keys ``keys``, and the changes that its consumer has not taken yet.

    ``on_ready`` is called inside the core when it has started, has changes, or has ended with ``error``. Changes that
    came before an error can still be taken. ``known`` has the revision of each key, for one that follows them.
    """

    def __init__(
        self, home: WatcherOwner, keys: KeyRange, on_ready: Callable[[], object], follows: bool, outage_us_max: int
    ) -> None:
        self.keys = keys
        self.on_ready = on_ready
        self.outage_us_max = outage_us_max
        self.known: dict[bytes, Revision] | None = {} if follows else None
        self.cluster_id = b""
        self.floor = position_of((), UNWATCHED)
        self.cohort: Cohort | None = None
        self.error: ShardraftError | None = None
        self.is_started = False
        self.is_paused = False
        self.is_ended = False
        self.backlog: deque[Change] = deque()
        self.backlog_bytes = 0
        self._owner = home

    @property
    def token(self) -> str:
        """Resumes after the last change that was taken. It also moves on while only other keys change."""
        if self.backlog:
            return self.backlog[0]._origin.token_before(self.backlog[0].revision)
        position = self.floor if self.cohort is None else self.floor.joined(self.cohort.position())
        return encode_token(self.cluster_id, self.keys, position)

    def origin(self, known: Sequence[WatchPosition], shard: KeyRange | None) -> ChangeOrigin:
        return ChangeOrigin(self.cluster_id, self.keys, known, shard)

    def push(self, change: Change) -> None:
        self.backlog.append(change)
        self.backlog_bytes += _size_of(change)
        if self.known is None:
            return
        if change.value is None:
            self.known.pop(change.key, None)
        else:
            self.known[change.key] = change.revision

    def pop(self) -> Change:
        """The oldest change of the backlog. Flush the core after the last one: a paused watcher goes on then."""
        change = self.backlog.popleft()
        self.backlog_bytes -= _size_of(change)
        if self.is_paused and not self.backlog:
            self.is_paused = False
            self._owner.join(self)
        return change

    def fail(self, error: ShardraftError) -> None:
        if not self.is_ended:
            self.error = error
            self.close()
            self.on_ready()

    def close(self) -> None:
        """Nothing more comes; ``token`` stays good."""
        self.is_ended = True
        self._owner.forget(self)


def _size_of(change: Change) -> int:
    return CHANGE_BYTES + len(change.key) + len(change.value or b"")


class CohortCursor:
    """How far a cohort has come in one shard. ``request_id`` is that of the poll which it waits for, or 0.

    ``lacking`` are the endpoints that could not tell what came next. ``first`` is the earliest revision at which the
    history of one of them begins, and ``give_up_us`` when to stop waiting for another replica to ask.
    """

    def __init__(self, shard: Shard, after: Revision) -> None:
        self.shard = shard.shard
        self.key_range = shard.key_range
        self.after = after
        self.request_id = 0
        self.is_current = False
        self.lacking: set[str] = set()
        self.first = UNWATCHED
        self.give_up_us = 0
        self.silent_holds = 0
        """Since any replica answered with a proof. Counted, since a program that stood still has seen no outage."""
        self.cause = "no replica is connected"


class Cohort:
    """Watchers that poll together. Members may leave and none joins, so its ``bounds`` go to each host once."""

    def __init__(self, number: int, watchers: Sequence[Watcher], shard_map: ShardMap) -> None:
        self.number = number
        self.size = self.first_size = len(watchers)
        self.slot_bytes = shard_map.partitioning.slot_bytes
        self.polls: dict[str, int] = {}
        """The endpoints that have the bounds, and the request id of the last poll there."""
        self._members: dict[KeyRange, dict[Watcher, None]] = {}
        for watcher in watchers:
            watcher.cohort = self
            self._members.setdefault(watcher.keys, {})[watcher] = None
        floors = {watcher.floor for watcher in watchers}
        self.cursors: list[CohortCursor] = []
        for shard in shard_map.shards:
            after = min([floor.lowest(shard.key_range) for floor in floors])
            if after < UNWATCHED:
                self.cursors.append(CohortCursor(shard, after))
        self._position: WatchPosition | None = None
        self._starts = sorted({b"", *[keys.start for keys in self._members], *[keys.end for keys in self._members]})
        self._segments: list[list[dict[Watcher, None]]] = [[] for _ in self._starts]
        """Who watches the user keys from each of ``_starts`` to the next."""
        for keys, members in self._members.items():
            last = bisect_left(self._starts, keys.end) if keys.end else len(self._starts)
            first = bisect_left(self._starts, keys.start)
            for segment in self._segments[first:last]:
                segment.append(members)
        self.bounds: list[bytes] = []
        for start, segment in zip(self._starts, self._segments, strict=True):
            if bool(segment) != bool(len(self.bounds) & 1):
                self.bounds.append(start)

    @property
    def is_current(self) -> bool:
        return all(cursor.is_current for cursor in self.cursors)

    def watchers(self) -> list[Watcher]:
        return [watcher for members in self._members.values() for watcher in members]

    def position(self) -> WatchPosition:
        if self._position is None:
            self._position = position_of([(cursor.key_range, cursor.after) for cursor in self.cursors], 0)
        return self._position

    def release(self, watchers: Sequence[Watcher]) -> None:
        """These members leave, each with what the cohort has learned as its floor."""
        floors: dict[WatchPosition, WatchPosition] = {}
        for watcher in watchers:
            if watcher.floor not in floors:
                floors[watcher.floor] = watcher.floor.joined(self.position())
            watcher.floor, watcher.cohort = floors[watcher.floor], None
            del self._members[watcher.keys][watcher]
        self.size -= len(watchers)

    def deliver(self, cursor: CohortCursor, page: ShardChanges) -> list[Watcher]:
        """Give each change to those who watch its key, and move the cursor; returns who got any."""
        origins: dict[Watcher, ChangeOrigin] = {}
        for routing_key, value, revision in zip(page.keys, page.values, page.revisions, strict=True):
            key = routing_key[self.slot_bytes :]
            for members in self._segments[bisect_right(self._starts, key) - 1]:
                for watcher in members:
                    if revision <= watcher.floor.at(routing_key):
                        continue
                    if watcher not in origins:
                        origins[watcher] = watcher.origin((watcher.floor, self.position()), cursor.key_range)
                    watcher.push(Change(key, value, revision, origins[watcher]))
        if page.revision > cursor.after:
            cursor.after, self._position = page.revision, None
        return list(origins)
