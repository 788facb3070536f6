"""The history of a key or a prefix. It depends only on the keys' own shards, so it uses each as far as it is complete.

All methods raise ``StorageError`` and ``OSError``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator

from shardraft.archive.replay import KeyVersion, LastValue, Replay, ReplayedShard, last_value
from shardraft.archiving.replay import open_replay, replayed_rows
from shardraft.archiving.timeline import Chain, Gap, Timeline
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.shards.shard_map import ShardMap
from shardraft.types import INTEGER_MAX, ShardId


class History:
    """The history of ``key``, or with ``is_prefix`` of all keys that begin with it."""

    def __init__(self, timeline: Timeline, key: bytes, *, is_prefix: bool) -> None:
        self.timeline = timeline
        self.key = key
        self.is_prefix = is_prefix
        self.gaps: list[Gap] = []
        """What the stretches so far lack. The dates before the oldest base and after the archive's end are no gaps."""
        self.period: tuple[int, int] | None = None
        """The first and last date at which one of the keys' shards is complete, in the stretches so far."""

    @property
    def end_us(self) -> int:
        """The latest date at which any shard of the archive is complete."""
        return max((chain.reach_us for chain in self._chains()), default=0)

    def stretches(
        self, since_us: int, until_us: int = INTEGER_MAX, on_earlier: Callable[[KeyVersion], None] = lambda change: None
    ) -> Iterator[Stretch]:
        """Yield the parts of a period in order. The caller must call ``report_changes`` of each.

        ``on_earlier`` receives the changes between each stretch's base and its start.
        """
        # Without this limit, the history would go on with the segments that a running archiver adds meanwhile.
        copied_us = max(self.end_us, self.timeline.copied_us)
        until_us = min(until_us, copied_us)
        while since_us <= until_us:
            chains = self._chains()
            chain = _chain_at(chains, since_us)
            if chain is None:
                next_us = min((each.start_us for each in chains if each.start_us > since_us), default=None)
                if next_us is None:  # Later segments exist, but no base does from which they can be replayed.
                    self.gaps.append(Gap(since_us - 1, copied_us + 1))
                    return
                if any(each.start_us < since_us for each in chains):
                    self.gaps.append(Gap(since_us - 1, next_us))
                elif (base_us := self._first_broken_base_us()) < min(next_us, until_us):
                    self.gaps.append(Gap(max(since_us - 1, base_us), next_us))
                since_us = next_us
            elif self.timeline.verify(chain, last_us := min(until_us, _last_date(chains, chain, since_us))):
                span = self._span_in(self.timeline.backups[chain.path].shard_map)
                with open_replay(self.timeline, chain, last_us, span) as replay:
                    replay.report_changes(since_us - 1, span, self.key, on_earlier)
                    stretch = Stretch(self, chain, replay, span, (since_us, last_us))
                    yield stretch
                    self._record(stretch)
                since_us = last_us + 1

    def _chains(self) -> list[Chain]:
        return [chain for chain in self.timeline.chains if chain.start_us <= chain.reach_us]

    def _first_broken_base_us(self) -> int:
        """Return the date of the oldest base that no shard's log continues, or ``INTEGER_MAX``."""
        broken = [each for each in self.timeline.chains if each.rejected is not None and each.reach_us < each.start_us]
        return min((each.start_us for each in broken), default=INTEGER_MAX)

    def _span_in(self, shard_map: ShardMap) -> KeyRange:
        """Return the routing keys that the keys can have."""
        if self.is_prefix:
            return KeyRange() if shard_map.partitioning.slot_bytes else prefix_range(self.key)
        start = shard_map.routing_key(self.key)
        return KeyRange(start, start + b"\0")

    def _record(self, stretch: Stretch) -> None:
        by_end: dict[int, list[ShardId]] = {}
        for shard in stretch.shards:
            by_end.setdefault(stretch.end_of(shard), []).append(shard.shard)
        for end_us, shards in sorted(by_end.items()):
            if end_us < stretch.until_us:
                self.gaps.append(Gap(max(end_us, stretch.chain.start_us), stretch.until_us + 1, tuple(sorted(shards))))
        if max(by_end) >= stretch.since_us:
            self.period = (self.period[0] if self.period else stretch.since_us), max(by_end)


def _chain_at(chains: list[Chain], at_us: int) -> Chain | None:
    """Return the newest chain in which all shards are complete at ``at_us``, or else the newest in which some are."""
    reaching = [chain for chain in chains if chain.start_us <= at_us <= chain.reach_us]
    candidates = [chain for chain in reaching if chain.covers(at_us)] or reaching
    return candidates[-1] if candidates else None


def _last_date(chains: list[Chain], chain: Chain, since_us: int) -> int:
    """Return the date up to which ``chain`` is used: as long as it is complete, and then until another takes over."""
    complete_us = max(chain.end_us, since_us)
    if any(each.covers(complete_us + 1) for each in chains):
        return complete_us
    return min([chain.reach_us, *(each.start_us - 1 for each in chains if each.start_us > complete_us)])


class Stretch:
    """The part of a history, from ``since_us`` to ``until_us``, that is replayed from one base."""

    def __init__(self, history: History, chain: Chain, replay: Replay, span: KeyRange, period: tuple[int, int]) -> None:
        self.chain = chain
        self.since_us, self.until_us = period
        self._key = history.key
        self._is_prefix = history.is_prefix
        self._replay = replay
        self._span = span

    @property
    def shards(self) -> list[ReplayedShard]:
        """The shards that can have the keys, in key order."""
        shards = [each for each in self._replay.shards.values() if not self._span.overlap(_range_of(each)).is_empty()]
        return sorted(shards, key=lambda each: _range_of(each).start)

    def end_of(self, shard: ReplayedShard) -> int:
        """Return the date up to which ``shard`` is complete in this stretch."""
        return min(self.until_us, self.chain.ends_us.get(shard.shard, 0))

    def initial_versions(self) -> Iterator[KeyVersion]:
        """Yield the values at ``since_us``, of the shards that are complete then."""
        self._replay.flush()
        slot_bytes = self._replay.shard_map.partitioning.slot_bytes
        within = prefix_range(self._key) if self._is_prefix and slot_bytes else None
        uncertainty_us = self._replay.uncertainty_us(self.since_us, self._span)
        for shard in self.shards:
            if self.end_of(shard) < self.since_us:
                continue
            is_absent = not self._is_prefix
            for key, stored in replayed_rows(shard.machine, self._span, within):
                is_absent = False
                yield KeyVersion(
                    self.since_us, uncertainty_us, "initial", key[slot_bytes:], stored.revision, stored.value
                )
            if is_absent:
                yield KeyVersion(self.since_us, uncertainty_us, "absent", self._key, 0, None)

    def report_changes(self, on_change: Callable[[KeyVersion], None], *, with_former: bool = False) -> None:
        """Report each change in order of date."""
        self._replay.report_changes(self.until_us, self._span, self._key, on_change, with_former)

    def final_values(self, keys: Iterable[bytes]) -> Iterator[tuple[bytes, LastValue, int]]:
        """After ``report_changes``, yield those ``keys`` that exist, each with its value and the date of its TTL."""
        shards = self.shards
        starts = [_range_of(each).start for each in shards]
        for key in keys:
            routing_key = self._replay.shard_map.routing_key(key)
            shard = shards[bisect_right(starts, routing_key) - 1]
            stored = shard.machine.get(routing_key)
            if stored is not None:
                yield key, last_value(stored, shard.machine.time_us), max(self.chain.start_us, self.end_of(shard))


def _range_of(shard: ReplayedShard) -> KeyRange:
    return shard.machine.key_range
