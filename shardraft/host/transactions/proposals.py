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


class Proposals:
    """Queues a leader's transaction steps until they are appended, and tracks their waiters until they are applied."""

    def __init__(self, voter: Voter) -> None:
        self.is_urgent = False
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

    def tick(self) -> None:
        """Make the queued steps urgent if one has waited for a whole tick, or if a split waits for them.

        In a shard that is in use, an urgent step usually arrives first, so cleanups need no entry of their own.
        """
        self.is_urgent |= self._has_waited or self._voter.is_draining
        self._has_waited = bool(self._steps)

    @property
    def can_reserve(self) -> bool:
        """Whether no other leader can ever put a transaction step at the log's next index.

        That is so if the last entry, which is of this term, is committed. Every later leader then has that entry, so
        its own entries begin at the next index at the earliest, and the first of them is a no-op.
        """
        return self._voter.machine.last_applied == self._voter.raft.log.last_index

    def reserve(self, step: Begin, waiter: Waiter) -> int:
        """Queue ``step`` without urgency, and return the number that its transaction gets in the log's next entry.

        No other transaction ever gets that number, even if the entry is lost or an entry of another kind takes its
        index. Returns 0, and queues the step as urgent, if it does not fit into the next entry.
        """
        assert self.can_reserve
        self.add(step, waiter, is_urgent=False)
        if self._next_count() < len(self._steps):
            self.is_urgent = True
            return 0
        self._voter.before_append = self._append_reserved
        return (self._voter.raft.log.last_index + 1) << POSITION_BITS | (len(self._steps) - 1)

    def _append_reserved(self, now_us: int) -> None:
        """Append the reserved entry before a plain write takes its index, which would waste the early ``Prepare``.

        Even if another entry has taken the index, the ``Begin`` must precede a batch that ends its session.
        """
        self._voter.before_append = None
        self.propose(now_us)

    def propose(self, now_us: int) -> bool:
        """Append as many queued steps as Raft accepts. Returns whether any were appended."""
        has_proposed = False
        while self._steps:
            count = self._next_count()
            try:
                entry = self._voter.raft.propose(EntryKind.TRANSACTION, b"".join(self._encoded[:count]), now_us)
            except Overloaded:
                return has_proposed  # The next tick tries again.
            self._voter.proposed_steps[entry.term, entry.index] = self._steps[:count]
            self._in_flight[entry.index] = self._waiters[:count]
            del self._steps[:count], self._encoded[:count], self._waiters[:count]
            self._voter.before_append = None
            has_proposed = True
        self.is_urgent = self._has_waited = False
        return has_proposed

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
