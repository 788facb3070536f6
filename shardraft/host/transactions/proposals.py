"""Combines a leader's transaction steps into log entries."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded
from shardraft.host.transactions.wait_queue import Waiter
from shardraft.host.voter import Voter
from shardraft.kv.transactions.apply import checks_ranges
from shardraft.kv.transactions.encoding import POSITION_BITS
from shardraft.kv.transactions.steps import ENTRY_STEPS_MAX, Apply, Begin, Commit, Step, encode_step
from shardraft.raft.entry import EntryKind
from shardraft.types import Index

ENTRY_BYTES_MAX: Final = 1 << 20
"""Steps share an entry up to this size. A larger step gets its own."""
NUMBER_GAP: Final = 16
"""A leader's first ``Begin`` is at least this many indexes above the no-op that opens its term.

Each leader relies on the gap of its successors, so a different value needs a new feature level.
"""


class Proposals:
    """Queues a leader's transaction steps until they are appended, and tracks their waiters until they are applied."""

    def __init__(self, voter: Voter) -> None:
        assert voter.raft.leading is not None
        self.is_urgent = False
        self._gap_end = voter.raft.leading.opening_index + NUMBER_GAP - 1
        """The last index whose transaction numbers an earlier leader may have sent to participants."""
        self._must_fill_gap = False
        self._voter = voter
        self._steps: list[Step] = []
        self._encoded: list[bytes] = []
        self._waiters: list[Waiter | None] = []
        self._in_flight: dict[Index, list[Waiter | None]] = {}
        self._has_waited = False
        """Whether a queued step was already queued at the last tick."""

    @property
    def is_idle(self) -> bool:
        return not self._steps and not self._in_flight

    def add(self, step: Step, waiter: Waiter | None = None, *, is_urgent: bool = True) -> None:
        """Queue ``step``. A step that is not urgent, such as a cleanup, waits for an urgent step or for the
        second tick.
        """
        self._steps.append(step)
        self._encoded.append(encode_step(step))
        self._waiters.append(waiter)
        self.is_urgent |= is_urgent
        if isinstance(step, Begin):
            self.fill_gap()

    def tick(self) -> None:
        """Make the queued steps urgent if one has waited for a whole tick, or if a split waits for them.

        In a shard that is in use, an urgent step usually arrives first, so cleanups need no entry of their own.
        """
        self.is_urgent |= self._has_waited or self._voter.is_draining
        self._has_waited = bool(self._steps)

    def fill_gap(self) -> None:
        """Fill the rest of the number gap with no-ops before the next step. Only a coordinator needs them."""
        self._must_fill_gap = self.is_urgent = True

    @property
    def is_gap_applied(self) -> bool:
        return self._voter.machine.last_applied >= self._gap_end

    def is_inherited(self, number: int) -> bool:
        """Returns whether an earlier leader began the transaction ``number``."""
        return number >> POSITION_BITS <= self._gap_end

    def is_unique(self, number: int, gap: int) -> bool:
        """Returns whether no other transaction can get ``number``, even if its appended ``Begin`` is lost.

        Every later leader has the applied entries of this term, so its no-op is above them. The caller guarantees that
        the first ``Begin`` of such a leader is at least ``gap`` indexes above that no-op.
        """
        return self.is_gap_applied and number >> POSITION_BITS <= self._voter.machine.last_applied + gap

    def propose(self, now_us: int) -> bool:
        """Append as many queued steps as Raft accepts. Returns whether any were appended."""
        raft = self._voter.raft
        last_index = raft.log.last_index
        try:
            while self._must_fill_gap and raft.log.last_index < self._gap_end:
                raft.propose(EntryKind.NOOP, b"", now_us)
            while self._steps:
                self._append(self._next_count(), now_us)
            self.is_urgent = self._has_waited = False
        except Overloaded:
            pass  # The next tick tries again.
        return raft.log.last_index > last_index

    def _append(self, count: int, now_us: int) -> None:
        entry = self._voter.raft.propose(EntryKind.TRANSACTION, b"".join(self._encoded[:count]), now_us)
        self._voter.proposed_steps[entry.term, entry.index] = self._steps[:count]
        waiters = self._in_flight[entry.index] = self._waiters[:count]
        del self._steps[:count], self._encoded[:count], self._waiters[:count]
        for position, waiter in enumerate(waiters):
            if waiter is not None:
                waiter.number = entry.index << POSITION_BITS | position

    def _next_count(self) -> int:
        size, has_written = 0, False
        for count, encoded in enumerate(self._encoded):
            size += len(encoded)
            if count == ENTRY_STEPS_MAX or (count and size > ENTRY_BYTES_MAX):
                return count
            step = self._steps[count]
            # Ranges are counted over several turns before their entry is applied. A write earlier in the same entry
            # would invalidate the counts, and force the replicas to count again in one turn.
            if has_written and checks_ranges(step):
                return count
            has_written = has_written or isinstance(step, (Commit, Apply))
        return len(self._encoded)

    def take_waiters(self, index: Index) -> list[Waiter | None]:
        """Return the waiter, or None, of each step in the applied entry ``index``. Empty if an earlier leader appended
        it.
        """
        return self._in_flight.pop(index, [])
