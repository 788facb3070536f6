"""Keeps the pasts and pins of a host's replicas within their budgets, and frees the pins of silent reads."""

from __future__ import annotations

from functools import partial
from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.cuts.lowering import own_cut
from shardraft.host.disk.memory import even_share
from shardraft.kv.cuts.past import Past
from shardraft.requests.cuts import PIN_US
from shardraft.types import NEVER_US

PINNED_READS_MAX: Final = 1024
"""Further reads get no pins, and so depend on the past alone. Each pin adds to the cost of atomic writes."""
PLAIN_WRITES_US: Final = 10_000_000
"""How long plain writes are recorded for an exact read that has no pin yet."""
DRAINED_SHARE: Final = 8
"""Pins are drained while those of all reads take more than one in this many bytes of their budget.

Smaller pins stay, so that keys which are rewritten again and again are not sent again and again.
"""
_CHECKS_PER_BUDGET: Final = 16


class CutMemory:
    def __init__(self, context: HostContext) -> None:
        context.flusher.own_cut = partial(own_cut, context.replicas.values())
        self._replicas = context.replicas
        self._time_slice = context.time_slice
        self._memory = context.past_memory
        self._past_bytes_max = context.config.limits.past_bytes_max
        self._pins_bytes_max = context.config.limits.pins_bytes_max
        self._check_bytes = min(self._past_bytes_max, self._pins_bytes_max) // _CHECKS_PER_BUDGET
        self._until_us: dict[int, int] = {}
        """When the pins of each read expire, earliest first."""
        self._pinned_bytes = 0
        """The size of all pins at the last check of the budgets."""
        self._plain_until_us = 0
        self.deadline_us = NEVER_US

    def renew(self, read: int, now_us: int) -> bool:
        """Keep all pins of ``read`` for ``PIN_US`` more. Returns whether it may have pins."""
        if self._until_us.pop(read, None) is None and len(self._until_us) >= PINNED_READS_MAX:
            return False
        self._until_us[read] = now_us + PIN_US
        self.deadline_us = min(self.deadline_us, now_us + PIN_US)
        return True

    def release(self, read: int) -> None:
        if self._until_us.pop(read, None) is not None:
            for replica in self._replicas.values():
                replica.machine.past.pins.pop(read, None)

    def should_drain(self, size_bytes: int) -> bool:
        """Returns whether a read whose pins have ``size_bytes`` should drain them."""
        return DRAINED_SHARE * max(size_bytes, self._pinned_bytes) > self._pins_bytes_max

    def record_plain_writes(self, now_us: int) -> None:
        """Record plain writes for ``PLAIN_WRITES_US``, and beyond that while an exact read has a pin."""
        self._memory.records_plain_writes, self._plain_until_us = True, now_us + PLAIN_WRITES_US
        self.deadline_us = min(self.deadline_us, self._plain_until_us)

    def turn(self, now_us: int) -> None:
        if now_us >= self.deadline_us:
            self._expire(now_us)
        if self._memory.added_bytes > self._check_bytes:
            self._time_slice.begin()
            pasts = [replica.machine.past for replica in self._replicas.values()]
            share = even_share([past.size_bytes for past in pasts], self._past_bytes_max)
            if share is None or all(past.shrink(share) for past in pasts):
                self._memory.added_bytes = 0
            self._drop_largest_reads(pasts)

    def _expire(self, now_us: int) -> None:
        self._until_us = {read: until_us for read, until_us in self._until_us.items() if until_us > now_us}
        self.deadline_us = min(self._until_us.values(), default=NEVER_US)
        is_exact = False
        for replica in self._replicas.values():
            past = replica.machine.past
            past.pins = {read: pin for read, pin in past.pins.items() if read in self._until_us}
            is_exact = is_exact or any(pin.is_exact for pin in past.pins.values())
        if is_exact:
            self.record_plain_writes(now_us)
        elif now_us < self._plain_until_us:
            self.deadline_us = min(self.deadline_us, self._plain_until_us)
        else:
            self._memory.records_plain_writes = False

    def _drop_largest_reads(self, pasts: list[Past]) -> None:
        sizes: dict[int, int] = {}
        for past in pasts:
            for read, pin in past.pins.items():
                sizes[read] = sizes.get(read, 0) + pin.size_bytes
        self._pinned_bytes = sum(sizes.values())
        excess_bytes = self._pinned_bytes - self._pins_bytes_max
        for read in sorted(sizes, key=lambda read: -sizes[read]):
            if excess_bytes <= 0:
                break
            excess_bytes -= sizes[read]
            for past in pasts:
                past.pins.pop(read, None)
