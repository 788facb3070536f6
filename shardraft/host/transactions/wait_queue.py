"""A leader's queue of requests that wait for held keys. It is first come, first served, so no request starves.

The queue provides only fairness, not safety: the state machine checks the holds again when it applies an entry.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shardraft.host.expiry import OVERDUE_US
from shardraft.host.serving.cold_writes import ColdWrite
from shardraft.host.serving.pending import Pending
from shardraft.host.transactions.held_keys import HOLD_WAIT_US_MAX
from shardraft.kv.commands import Batch, ranges_of
from shardraft.kv.ranges import GrowingKeys, RangeQuery, RangeUnion
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.transactions.apply import find_conflict
from shardraft.kv.transactions.steps import Begin, Prepare
from shardraft.kv.transactions.table import (
    Hold,
    KeyModes,
    batch_bytes,
    key_modes,
    records_fit,
)
from shardraft.types import SessionId

WAITERS_MAX: Final = 1024
WAITING_KEYS_MAX: Final = 65_536
WAITING_BYTES_MAX: Final = 64 << 20
"""Limits of one shard's queue. Beyond them a request is refused as ``Overloaded``."""
SNAPSHOT_READS_MAX: Final = 16
"""The most snapshot reads that one shard coordinates at a time. Each may collect ``page_bytes_max`` of values."""
PREDICTED_KEYS_MAX: Final = 8
"""The most keys of a part whose conditions the leader checks before it proposes the part."""
PLACEHOLDER_US: Final = 500_000
"""How long no new hold is granted on the keys of a request that was refused behind a slow transaction."""


class Waiter:
    """A queued ``Begin``, ``Prepare`` or plain write (no ``step``). ``part`` has its operations in this shard."""

    def __init__(self, step: Begin | Prepare | None, part: Batch, pending: Pending | None, now_us: int) -> None:
        self.step = step
        self.part = part
        self.pending = pending
        self.keys = key_modes(part)
        self.ranges = ranges_of(part)
        self.hold: Hold | None = None
        """The oldest hold that blocked the waiter in the last pass over the queue."""
        self.size_bytes = batch_bytes(part if step is None else step.batch)
        self.arrived_us = now_us
        self.has_waited = False
        self.is_proposed = False
        self.proposed_us = now_us
        self.number = 0
        """The index and position of the step while it is appended but not applied; otherwise 0."""
        self.in_order = False
        """Whether the participants of a ``Begin`` must be prepared one at a time, because one was blocked before."""
        self.takes_hold = True
        """Whether the waiter is expected to take a hold once it is proposed.

        False for a plain write, and for a step that was proposed only to get a predictable outcome, such as a
        duplicate's result or a conflict.
        """
        self.cold_write: ColdWrite | None = None

    @property
    def is_cold(self) -> bool:
        """Whether the keys of a ``Prepare`` are still being read from the disk. It claims nothing meanwhile."""
        return self.cold_write is not None and not self.cold_write.is_warm


class _Claims:
    """The keys, ranges and records that earlier waiters are about to take, during one pass over the queue."""

    def __init__(self, machine: ShardStateMachine, keys: KeyModes) -> None:
        table = machine.transactions
        self._keys = keys
        self._written = GrowingKeys()
        for key in keys:
            self._written.add(key)
        self._ranges: RangeUnion | None = None
        self._records = len(table.records)
        self._records_bytes = table.records_bytes
        self._reads = len(table.records) - table.open_writes

    def add_range(self, query: RangeQuery) -> None:
        if self._ranges is None:
            self._ranges = RangeUnion()
        self._ranges.add(query)

    def add_keys(self, waiter: Waiter) -> None:
        for query in waiter.ranges:
            self.add_range(query)
        for key, is_exclusive in waiter.keys.items():
            if is_exclusive and not self._keys.get(key, False):
                self._written.add(key)
            if is_exclusive or key not in self._keys:
                self._keys[key] = is_exclusive

    def overlaps(self, waiter: Waiter) -> bool:
        claimed, ranges = self._keys, self._ranges
        if ranges is not None and any(is_exclusive and ranges.holds(key) for key, is_exclusive in waiter.keys.items()):
            return True
        if waiter.ranges and self._written.any_in(waiter.ranges):
            return True
        return any(key in claimed and (is_exclusive or claimed[key]) for key, is_exclusive in waiter.keys.items())

    def add_record(self, waiter: Waiter) -> bool:
        """Count the transaction record that ``waiter`` needs, if any. Returns whether the record is within the limits.

        A record that does not fit is counted too, so that small transactions cannot overtake a large one.
        """
        if not isinstance(waiter.step, Begin):
            return True
        if waiter.step.is_read:
            self._reads += 1
            if self._reads > SNAPSHOT_READS_MAX:
                return False
        self._records += 1
        self._records_bytes += waiter.size_bytes
        return records_fit(self._records, self._records_bytes)


class _Placeholders:
    """The keys and ranges of postponed expiries and refused requests, which met a hold and will be tried again.

    They are not in the queue meanwhile, so without placeholders, overlapping holds could delay them forever.
    """

    def __init__(self) -> None:
        self._keys_until_us: dict[bytes, int] = {}
        self._ranges_until_us: dict[RangeQuery, int] = {}

    @property
    def count(self) -> int:
        return len(self._keys_until_us) + len(self._ranges_until_us)

    def add(self, keys: Iterable[bytes], ranges: Iterable[RangeQuery], until_us: int) -> None:
        for key in keys:
            self._keys_until_us[key] = max(until_us, self._keys_until_us.get(key, 0))
        for query in ranges:
            self._ranges_until_us[query] = until_us

    def expire(self, now_us: int) -> None:
        if self.count:
            self._keys_until_us = {key: until for key, until in self._keys_until_us.items() if until > now_us}
            self._ranges_until_us = {query: until for query, until in self._ranges_until_us.items() if until > now_us}

    def begin_pass(self, machine: ShardStateMachine) -> _Claims:
        claims = _Claims(machine, dict.fromkeys(self._keys_until_us, True))
        for query in self._ranges_until_us:
            claims.add_range(query)
        return claims


class WaitQueue:
    """The requests of one shard that wait for transactions to release keys or transaction records, in order of arrival.

    A transaction's ``Begin`` or ``Prepare`` stays in the queue until its log entry is applied. If one of its keys turns
    out to be held at that point, it therefore waits again at the same position.
    """

    def __init__(self, machine: ShardStateMachine) -> None:
        self.waiters: dict[Waiter, None] = {}
        self.begins: dict[tuple[SessionId, int], Waiter] = {}
        """The waiters that begin a write, by the session and sequence number of their batch."""
        self._machine = machine
        self._keys = 0
        self._size_bytes = 0
        self._placeholders = _Placeholders()

    @property
    def is_idle(self) -> bool:
        return not self.waiters and not self._placeholders.count

    def add(self, waiter: Waiter) -> bool:
        """Append ``waiter`` to the queue. Returns False if the queue is full."""
        if len(self.waiters) >= WAITERS_MAX or self._keys >= WAITING_KEYS_MAX or self._size_bytes >= WAITING_BYTES_MAX:
            return False
        self.waiters[waiter] = None
        if isinstance(waiter.step, Begin) and not waiter.step.is_read:
            self.begins[waiter.step.batch.session, waiter.step.batch.sequence] = waiter
        self._keys += len(waiter.keys)
        self._size_bytes += waiter.size_bytes
        return True

    def remove(self, waiter: Waiter) -> None:
        del self.waiters[waiter]
        if isinstance(waiter.step, Begin):
            self.begins.pop((waiter.step.batch.session, waiter.step.batch.sequence), None)
        self._keys -= len(waiter.keys)
        self._size_bytes -= waiter.size_bytes

    def leave_placeholder(self, keys: Iterable[bytes], ranges: Iterable[RangeQuery], now_us: int) -> None:
        if self._placeholders.count < WAITING_KEYS_MAX:
            self._placeholders.add(keys, ranges, now_us + PLACEHOLDER_US)

    def select(
        self, now_us: int, is_paused: bool, is_draining: bool = False, stuck_us: int = HOLD_WAIT_US_MAX
    ) -> tuple[list[Waiter], list[tuple[Waiter, Hold | None]]]:
        """Return the waiters to propose and the waiters to refuse.

        Each refused waiter comes with the hold that blocks it, or with None if the shard has too many open
        transactions. A hold counts as stuck from the age ``stuck_us``.
        """
        machine = self._machine
        ready: list[Waiter] = []
        refused: list[tuple[Waiter, Hold | None]] = []
        self._update_placeholders(now_us)
        candidates = self._candidates(is_paused)
        if is_draining:
            candidates = [waiter for waiter in candidates if waiter.step is None]
        if not candidates:
            return ready, refused
        in_flight, waiting = self._claims_in_flight(), self._placeholders.begin_pass(machine)
        for waiter in candidates:
            hold = self._blocker(waiter)
            age_us = 0 if hold is None else hold.age_us(now_us, machine.time_us)
            # A plain write takes no hold, so it may overtake earlier waiters without delaying them.
            is_behind = in_flight.overlaps(waiter) or (waiter.step is not None and waiting.overlaps(waiter))
            if self._is_duplicate(waiter):
                waiter.takes_hold = False
                ready.append(waiter)
            elif age_us >= stuck_us:
                refused.append((waiter, hold))
            elif age_us >= HOLD_WAIT_US_MAX and waiter.step is None:
                # The request may include calls on other keys, which the router can separate only after a refusal.
                refused.append((waiter, hold))
                waiting.add_keys(waiter)
                self.leave_placeholder(waiter.keys, waiter.ranges, now_us)
            elif hold is not None or is_behind:
                waiter.has_waited = True
                waiting.add_keys(waiter)
            elif in_flight.add_record(waiter):
                waiter.takes_hold = waiter.step is not None and not (waiter.has_waited and self.will_conflict(waiter))
                if waiter.takes_hold:
                    in_flight.add_keys(waiter)
                ready.append(waiter)
            elif now_us - waiter.arrived_us >= stuck_us:
                refused.append((waiter, None))
        return ready, refused

    def _blocker(self, waiter: Waiter) -> Hold | None:
        """Return the oldest hold that blocks ``waiter``. That hold stays the oldest until it is released."""
        table, hold = self._machine.transactions, waiter.hold
        if hold is None or table.holds.get(hold.transaction) is not hold:
            hold = waiter.hold = table.blocker(waiter.keys, waiter.ranges)
        return hold

    def _candidates(self, is_paused: bool) -> list[Waiter]:
        candidates: list[Waiter] = []
        for waiter in [each for each in self.waiters if not each.is_proposed and not each.is_cold]:
            if waiter.pending is not None and waiter.pending.answered:
                self.remove(waiter)  # Its deadline has passed.
            elif not (is_paused and isinstance(waiter.step, Begin) and not waiter.step.is_read):
                candidates.append(waiter)
        return candidates

    def _claims_in_flight(self) -> _Claims:
        claims = _Claims(self._machine, {})
        for waiter in self.waiters:
            if waiter.is_proposed and waiter.takes_hold:
                claims.add_keys(waiter)
                claims.add_record(waiter)
        return claims

    def _update_placeholders(self, now_us: int) -> None:
        self._placeholders.expire(now_us)
        overdue = self._machine.transactions.overdue_keys
        if overdue:
            self._placeholders.add(overdue, (), now_us + OVERDUE_US)
            overdue.clear()

    def _is_duplicate(self, waiter: Waiter) -> bool:
        """Returns whether the waiter's step is a duplicate of an applied one. A duplicate must not wait for its own
        hold.
        """
        step, table = waiter.step, self._machine.transactions
        if isinstance(step, Prepare):
            return table.vote_on((step.coordinator, step.number)) is not None
        if step is None or step.is_read:
            return False
        return table.number_of(step.batch) > 0 or self._machine.sessions.result_of(step.batch) is not None

    def will_conflict(self, waiter: Waiter) -> bool:
        """Returns whether a cheap check shows that a waiter fails its conditions on keys.

        On a hot key, most waiters have stale conditions. Predicting that lets them all fail in one entry, instead of
        one commit each.
        """
        return self._may_predict(waiter) and find_conflict(self._machine, waiter.part) is not None

    def _may_predict(self, waiter: Waiter) -> bool:
        """Returns whether the waiter's conditions may be read now. Skipping a prediction only costs entries."""
        return len(waiter.part.keys) <= PREDICTED_KEYS_MAX and not self._machine.time_slice.is_over
