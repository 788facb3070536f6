"""Keeps the pins of a scan whose consumer has begun to take rows, and may drain them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator
from typing import Final

from shardraft.errors import Compacted
from shardraft.kv.cuts.cut import ByName
from shardraft.requests import OrderedScanReply, ScanPart
from shardraft.requests.cuts import FIXED, PIN_RENEWAL_US, decode_drained
from shardraft.types import NEVER_US
from shardraft_router.core.calls import Call, HostCall
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.read_cut import ReadCut
from shardraft_router.core.cuts.streams import PinnedStream, PinnedStreams
from shardraft_router.core.scans.cursors import Row, rows_in
from shardraft_router.core.tasks import Steps

DRAIN_INTERVAL_US: Final = 100_000
"""How often a draining scan asks whether its pins have become large."""


class PinRenewals:
    """Sends requests without rows to the hosts of all unfinished streams."""

    def __init__(self, core: CutReader, cut: ReadCut, streams: PinnedStreams, drains: bool) -> None:
        self._core = core
        self._cut = cut
        self._streams = streams
        self._drains = drains
        self.drained: dict[bytes, Row] = {}
        """The first record of each key from the pins. An absent key has revision 0."""
        self._numbers: ByName = {b"": 0}
        """For the routing keys from each of these on, the number of the last record that has been received."""
        self._timer: Call | None = None
        self._is_closed = False

    def renew(self, stream: PinnedStream, drains: bool, deadline_us: int = NEVER_US) -> tuple[HostCall, list[ScanPart]]:
        asked, parts = self._cut.request(FIXED), self._streams.parts_of(stream)
        asked.omits_rows, asked.drains = True, drains
        if drains:
            starts = sorted(self._numbers)
            asked.drained = {part.start: self._number_at(part.start, starts) for part in parts}
        return self._streams.send(stream, parts, asked, 1, deadline_us), parts

    def confirm(self, deadline_us: int) -> Generator[Call, None, bool]:
        """Renew all pins, and return False if a host has forgotten the cut. Other failures show in the next pages."""
        for call in [self.renew(stream, False, deadline_us)[0] for stream in self._streams.streams]:
            if not call.done:
                yield call
            reply = call.reply
            if isinstance(reply, OrderedScanReply) and any(isinstance(part.error, Compacted) for part in reply.parts):
                return False
        return True

    def _number_at(self, key: bytes, starts: list[bytes]) -> int:
        return self._numbers[starts[bisect_right(starts, key) - 1]]

    def start(self) -> None:
        self._core.cuts.tasks.spawn(self._run())

    def _run(self) -> Steps:
        tasks = self._core.cuts.tasks
        interval_us_max = DRAIN_INTERVAL_US if self._drains else PIN_RENEWAL_US
        interval_us = interval_us_max
        while not self._is_closed:
            timer = self._timer = tasks.sleep(interval_us)
            yield timer
            if self._is_closed:
                return
            drains = self._drains and (self._streams.options.drains_ahead or not self.drained)
            calls = [self.renew(stream, drains) for stream in self._streams.streams]
            has_more = False
            for call, parts in calls if drains else []:
                yield call
                reply = call.reply  # A failure shows in the stream's next page.
                if isinstance(reply, OrderedScanReply) and reply.cut:
                    has_more = self._absorb(reply, parts) or has_more
            # The interval grows slowly, because the consumer may be about to take the records that block draining.
            interval_us = DRAIN_INTERVAL_US // 100 if has_more else min(2 * interval_us, interval_us_max)

    def _absorb(self, reply: OrderedScanReply, parts: list[ScanPart]) -> bool:
        """Returns whether the reply has drained anything."""
        for row in rows_in(reply):  # A host pins a drained key again at its next write.
            self.drained.setdefault(row[0], row)
        numbers, starts = decode_drained(reply.cut), sorted(self._numbers)
        for part in parts:
            if part.start in numbers:
                if part.end:  # After a split, the other half continues from the number that both had.
                    self._numbers.setdefault(part.end, self._number_at(part.end, starts))
                    starts = sorted(self._numbers)
                self._numbers[part.start] = numbers[part.start]
        return bool(numbers)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._core.cuts.tasks.wake(self._timer)
