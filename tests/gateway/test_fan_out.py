"""Watchers of the same keys and position share the encoded event of a change."""

from __future__ import annotations

import json
from unittest.mock import Mock

from shardraft.gateway.events import EVENT_CACHE_BYTES_MAX, EventCache
from shardraft.requests import ChangesStatus, ShardChanges
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router.core.watches.cohorts import Cohort, Watcher
from shardraft_router.core.watches.positions import position_of

MAP = ShardMap.bootstrap(bytes(16), (HostAddress(1, "127.0.0.1:7400"),), 256)


def watcher_at(revision: int, start: bytes = b"") -> Watcher:
    """Return a watcher that has seen the first shard up to ``revision``."""
    watcher = Watcher(Mock(), KeyRange(start, b""), lambda: None, False, 1)
    watcher.floor = position_of([(s.key_range, s.shard if s.shard > 1 else revision) for s in MAP.shards], 0)
    return watcher


def deliver(cohort: Cohort, count: int, value: bytes = b"v", shard: int = 0) -> None:
    cursor = cohort.cursors[shard]
    revisions = list(range(cursor.after + 1, cursor.after + count + 1))
    keys = [cursor.key_range.start.ljust(cohort.slot_bytes, b"\0") + b"k"] * count
    cohort.deliver(
        cursor, ShardChanges(ChangesStatus.CURRENT, True, 1, revisions[-1], keys, [value] * count, revisions)
    )


def count_encodings(cohort: Cohort) -> int:
    """Take all changes, and check that each watcher gets its own token and revision."""
    cache, events = EventCache(), set()
    for watcher in cohort.watchers():
        while watcher.backlog:
            change = watcher.pop()
            events.add(event := cache.event_of(change))
            data = json.dumps({"key": "k", "value": "v", "revision": change.revision})
            assert event.data.decode() == f"event: put\ndata: {data}\nid: {change.token}\n\n"
    return len(events)


def test_a_burst_is_encoded_once_for_each_range_of_keys() -> None:
    cohort = Cohort(1, [watcher_at(0, start) for start in (b"", b"a") * 3], MAP)
    deliver(cohort, 5)
    assert count_encodings(cohort) == 2 * 5


def test_watchers_share_events_once_they_reach_the_same_position() -> None:
    cohort = Cohort(1, [watcher_at(revision) for revision in range(4)], MAP)
    deliver(cohort, 1, shard=7)
    assert count_encodings(cohort) == 4
    deliver(cohort, 3)
    assert count_encodings(cohort) == 3 + 2 + 1
    deliver(cohort, 1, shard=7)
    assert count_encodings(cohort) == 1


def test_the_cache_evicts_the_oldest_event_beyond_its_budget() -> None:
    watcher, cache = watcher_at(0), EventCache()
    deliver(Cohort(1, [watcher, watcher_at(0)], MAP), 4, b"v" * (EVENT_CACHE_BYTES_MAX // 4))
    events = [cache.event_of(change) for change in watcher.backlog]
    assert cache.event_of(watcher.backlog[1]) is events[1]
    assert cache.event_of(watcher.backlog[0]) is not events[0]


def test_the_events_of_a_lone_watcher_are_not_kept() -> None:
    watcher, cache = watcher_at(0), EventCache()
    deliver(Cohort(1, [watcher], MAP), 2)
    events = [cache.event_of(change) for change in watcher.backlog]
    assert cache.event_of(watcher.backlog[1]) is events[1]
    assert cache.event_of(watcher.backlog[0]) is not events[0]
