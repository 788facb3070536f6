"""Which reads of an overloaded host go first because their client has had little of its time.

See docs/protocol/overload.md, "Light clients".
"""

from __future__ import annotations

from typing import Final

from shardraft.host.serving.pending import Pending, continues
from shardraft.requests import OrderedScanRequest, ScanRequest

LIGHT_FACTOR: Final = 4
"""A connection is light if the heaviest one has recently cost at least this many times as much.

The lightest connection goes first.
"""
SHARE_DIVISOR: Final = 8
"""The reads that go first may cost this fraction of the others. It also limits the long calls that they begin.

A long call may cause many more pages. So only its first page goes first, and only while the calls that began this way
have at most this fraction of the waiting later pages.
"""
CREDIT_BYTES_MAX: Final = 1 << 20
"""The limit on unused credit, so that light clients cannot take many whole turns in a row."""
HALF_LIFE_US: Final = 10_000_000
"""The period after which a connection's cost loses half of its weight."""
LIGHT_READS_MAX: Final = 32
"""The most reads that go first in one turn. Each needs a search of its queue."""
SHORT_SCAN_ROWS_MAX: Final = 100
"""A scan with a higher limit may be a long call, like a count."""
SHORT_SCAN_BYTES_MAX: Final = 256 << 10
"""A first page that costs no more shows that its client scans small ranges, whatever its limit."""


def _may_be_long(pending: Pending) -> bool:
    request = pending.request
    if isinstance(request, OrderedScanRequest):
        return request.count_only or request.limit > SHORT_SCAN_ROWS_MAX
    return isinstance(request, ScanRequest) and request.limit > SHORT_SCAN_ROWS_MAX


class LightClients:
    """What the reads of each connection have recently cost, in bytes. It is kept only during an overload."""

    def __init__(self, now_us: int) -> None:
        self.credit_bytes = 0
        """What light clients may spend on reads that go first. One costly read makes it negative."""
        self._costs: dict[int, int] = {}
        self._cost_max = 0
        self._halved_us = now_us
        self._favored: set[int] = set()
        """The connections whose latest long call began with a read that went first."""
        self._scanning_little: set[int] = set()
        """The connections whose latest call that may have been long was short."""

    def charge(self, pending: Pending, cost_bytes: int, went_first: bool) -> None:
        total = self._cost_of(pending) + cost_bytes
        self._costs[pending.connection] = total
        self._cost_max = max(self._cost_max, total)
        change = -cost_bytes if went_first else cost_bytes // SHARE_DIVISOR
        self.credit_bytes = min(self.credit_bytes + change, CREDIT_BYTES_MAX)
        if not _may_be_long(pending):
            return
        is_first_page = not continues(pending.request)
        if is_first_page and pending.answered and cost_bytes <= SHORT_SCAN_BYTES_MAX:
            self._scanning_little.add(pending.connection)
        else:
            self._scanning_little.discard(pending.connection)
        if is_first_page and went_first:
            self._favored.add(pending.connection)
        elif is_first_page and pending.answered:
            self._favored.discard(pending.connection)

    def choose(self, new: list[Pending], continuing: list[Pending]) -> list[Pending]:
        """Return the waiting reads that may go first, in that order."""
        # Beside long calls, this may be the only turn for short reads. So it must not end as their costs add up.
        has_long_calls = any(_may_be_long(each) for each in continuing)
        chosen = [
            each for each in continuing + new if (has_long_calls or self._is_light(each)) and self._is_short(each)
        ]
        # A crowd of new clients is light too. If all began their long calls, none of those would end in time.
        busy = {each.connection for each in continuing}
        if SHARE_DIVISOR * len(busy & self._favored) <= len(continuing):
            long = [
                each
                for each in new
                if each.connection not in busy and self._is_light(each) and not self._is_short(each)
            ]
            chosen += sorted(long, key=self._cost_of)[:1]
        return sorted(chosen, key=self._cost_of)[:LIGHT_READS_MAX]

    def decay(self, now_us: int) -> None:
        """Halve the costs once per ``HALF_LIFE_US``. In the end, that also forgets closed connections."""
        if now_us - self._halved_us >= HALF_LIFE_US:
            self._halved_us = now_us
            self._costs = {connection: cost // 2 for connection, cost in self._costs.items() if cost > 1}
            self._favored.intersection_update(self._costs)
            self._scanning_little.intersection_update(self._costs)
            self._cost_max //= 2

    def _cost_of(self, pending: Pending) -> int:
        return self._costs.get(pending.connection, 0)

    def _is_light(self, pending: Pending) -> bool:
        return LIGHT_FACTOR * self._cost_of(pending) <= self._cost_max

    def _is_short(self, pending: Pending) -> bool:
        return not _may_be_long(pending) or pending.connection in self._scanning_little
