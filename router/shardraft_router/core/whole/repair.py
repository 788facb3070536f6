"""Rounds 2 and 3 of a whole read: fetches the changes of its keys, and selects those to apply."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Sequence
from typing import Protocol

from shardraft.requests.scans import CATCH_UP, COMPLETE
from shardraft.requests.write_sets import READ, READ_RANGE, KeyEffect
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Revision
from shardraft_router.core.calls import Call, ReadGroup, detached
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.cursors import PageReader, submit_parts
from shardraft_router.core.scans.ordered_pages import OrderedPage, OrderedPart, ScanOptions
from shardraft_router.core.whole.errors import HistoryLost
from shardraft_router.core.whole.spare_rows import SpareRows
from shardraft_router.core.whole.summary import Position, ReadSummary, SeenRevisions


class WholeReader(PageReader, Protocol):
    """The part of ``RouterCore`` that whole reads use."""

    seen_revisions: SeenRevisions
    spare_rows: SpareRows

    def read_many(
        self, keys: Sequence[bytes], consistency: Freshness, deadline_us: int, summary: ReadSummary | None = None
    ) -> ReadGroup: ...


class Round:
    """Round 2 or 3 for the user keys ``keys`` in the routing keys ``span``, or for the sorted routing keys ``only``.

    It may take several steps, each with one request per host.
    """

    def __init__(
        self, core: PageReader, number: int, positions: list[Position], span: KeyRange, keys: KeyRange,
        only: Sequence[bytes], options: ScanOptions,
    ) -> None:  # fmt: skip
        shard_map = core.shard_map
        assert shard_map is not None
        self.positions: list[Position] = []
        """The positions at which the finished shards have ended the round."""
        self.transactions: set[int] = set()
        self.changes: list[tuple[KeyEffect, KeyRange]] = []
        """The changes so far, each with the routing keys of its reply. In round 2, a key's changes are in order."""
        self._core = core
        self._shard_map = shard_map
        self._span, self._keys, self._only = span, keys, only
        keys_only = options.keys_only or options.count_only
        self._options = ScanOptions(options.consistency, keys_only=keys_only, continues=True, round=number)
        self._unfinished = [(each, after, 0) for each, after in _by_shard(positions, span, shard_map)]
        """The routing keys, the position, and the revision at which the round ends, once that is known."""
        self._page: OrderedPage | None = None

    @property
    def is_finished(self) -> bool:
        return not self._unfinished

    def step(self, deadline_us: int) -> Generator[Call, None, None]:
        """Get one reply for each unfinished shard. Raises ``HistoryLost``, or the error of a request."""
        page = self._page = OrderedPage(
            self._keys, [each[0] for each in self._unfinished], 1, self._options, deadline_us
        )
        page.only = self._only
        for part, (_, after, until) in zip(page.parts, self._unfinished, strict=True):
            assert isinstance(part, OrderedPart)
            part.after, part.until = after, until
        submit_parts(self._core, page)
        yield page
        if page.error is not None:
            raise detached(page.error)
        self._unfinished = []
        for answer in page.replies:
            for span, found in zip(answer.spans, answer.changes, strict=True):
                if found is None:
                    raise HistoryLost("a shard's history no longer has the changes since the read began")
                self.changes += [(change, span) for change in found.changes]
                self.transactions.update(found.transactions)
                if found.reached < found.target:
                    self._unfinished.append((span, found.reached, found.target))
                else:
                    self.positions.append((span.start, span.end, found.reached))

    def take_changes(self) -> list[KeyEffect]:
        """Remove and return the changes of round 2 that have arrived."""
        changes, self.changes = self.changes, []
        return [each[0] for each in changes]

    def completing(self) -> Round:
        """Return the round 3 that follows this finished round 2."""
        return Round(self._core, COMPLETE, self.positions, self._span, self._keys, self._only, self._options)

    def needed_changes(self, transactions: set[int]) -> list[KeyEffect]:
        """Return the changes of round 3 that belong to ``transactions`` or precede them on a key, in order."""
        # The revisions of different shards are unrelated, but so are their keys.
        newest_first = sorted(self.changes, key=_revision_of, reverse=True)
        chosen = set(transactions)
        while True:
            count = len(chosen)
            needed: list[KeyEffect] = []
            touched: set[bytes] = set()
            ranges: list[tuple[KeyRange, KeyRange]] = []
            for change, span in newest_first:
                if change.write_set not in chosen:
                    if change.kind >= READ or not (change.key in touched or self._is_in(change.key, ranges)):
                        continue
                    if change.write_set:
                        chosen.add(change.write_set)
                if change.kind == READ_RANGE:
                    ranges.append((KeyRange(change.key, change.value), span))
                else:
                    touched.add(change.key)
                if change.kind < READ:
                    needed.append(change)
            if len(chosen) == count:
                return needed[::-1]

    def _is_in(self, key: bytes, ranges: list[tuple[KeyRange, KeyRange]]) -> bool:
        return any(keys.holds(key) and span.holds(self._shard_map.routing_key(key)) for keys, span in ranges)

    def close(self) -> None:
        if self._page is not None and not self._page.done:
            self._core.cancel(self._page)


def _revision_of(each: tuple[KeyEffect, KeyRange]) -> Revision:
    return each[0].revision


def _by_shard(positions: list[Position], span: KeyRange, shard_map: ShardMap) -> list[tuple[KeyRange, Revision]]:
    """Combine the positions within ``span`` into one for each shard, so that its keys reach the same revision."""
    shards = shard_map.shards
    starts = [shard.key_range.start for shard in shards]
    combined: dict[int, tuple[KeyRange, Revision]] = {}
    for start, end, revision in positions:
        keys = span.overlap(KeyRange(start, end))
        if keys.is_empty():
            continue
        first = bisect_left(starts, keys.start + b"\0") - 1
        for number in range(first, bisect_left(starts, keys.end) if keys.end else len(starts)):
            part = keys.overlap(shards[number].key_range)
            known, lowest = combined.get(number, (part, revision))
            last = max(known.end, part.end) if known.end and part.end else b""
            combined[number] = KeyRange(min(known.start, part.start), last), min(lowest, revision)
    return list(combined.values())


class Repair:
    """Judges and repairs one start of a read. It must be created before the first request is sent.

    The consistency of ``options`` must be linearizable or an age of 0, because only those reads wait for holds.
    """

    def __init__(self, core: WholeReader, options: ScanOptions, rounds: list[int]) -> None:
        self.summary = ReadSummary(core.seen_revisions)
        self._core = core
        self._options = options
        self._rounds = rounds
        self._round: Round | None = None

    def begin_catch_up(self, span: KeyRange, keys: KeyRange, only: Sequence[bytes] = ()) -> Round:
        self._rounds[-1] = CATCH_UP
        self._round = Round(self._core, CATCH_UP, self.summary.positions, span, keys, only, self._options)
        return self._round

    def catch_up(
        self, span: KeyRange, keys: KeyRange, only: Sequence[bytes], deadline_us: int
    ) -> Generator[Call, None, list[KeyEffect]]:
        """Run round 2, and return the changes to apply to the rows of round 1."""
        second = self.begin_catch_up(span, keys, only)
        while not second.is_finished:
            yield from second.step(deadline_us)
        return second.take_changes()

    def complete(self, deadline_us: int) -> Generator[Call, None, list[KeyEffect]]:
        """Run round 3 if the last round 2 needs it, and return the changes to apply after those of round 2."""
        second = self._round
        assert second is not None, "round 3 must follow round 2"
        if not second.transactions:
            return []
        self._rounds[-1] = COMPLETE
        third = self._round = second.completing()
        while not third.is_finished:
            yield from third.step(deadline_us)
        return third.needed_changes(second.transactions)

    def close(self) -> None:
        self.summary.is_active = False
        if self._round is not None:
            self._round.close()
            self._round = None
