"""When a leader proposes the entries that expire keys and idle sessions (docs/protocol/expiry.md, "Expiry")."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.config import Limits
from shardraft.errors import Overloaded
from shardraft.host.serving.cutoffs import Cutoffs
from shardraft.kv.commands import FIRST_EXPIRY, Expiry
from shardraft.kv.expiries import NEVER_MS, encode_key_expiry
from shardraft.kv.prefetch import probe_due_keys
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.transactions.table import EXPIRY_DELAY_MS
from shardraft.raft.core import Raft
from shardraft.raft.entry import EntryKind
from shardraft.types import NEVER_US, Index, ShardId

_SESSION_CHECKS: Final = 16
"""The number of checks for idle sessions per session timeout."""
_TICK_US: Final = 250_000
"""The interval at which a leader reads its clock while its shard has expiring keys.

A long gap between two readings then means that the process was paused, and not that the group was idle. Such a pause
does not count towards the keys' TTLs.
"""
_GATHER_US: Final = 20_000
"""Expiry deadlines are rounded up to a multiple of this, so that keys that are due close together share an entry."""
EXPIRY_SHARE: Final = 4
"""While keys are due to expire, the leader proposes the expiry of this many times as many keys, or bytes, as clients
write. That lets expiry keep up with any write rate.
"""
CATCH_UP_ENTRIES: Final = 8
"""The number of expiry entries that a leader proposes at a time while there is a backlog of due keys.

It is low because clients' writes wait behind these entries.
"""
ROUND_ROWS_MIN: Final = 16
"""The number of keys whose expiry a leader proposes even if other shards have used up the time slice."""
SEARCHED_ROWS_MAX: Final = 32_768
"""Each search for rows to list visits all unflushed rows. With more of them, a leader searches only once per tick."""
OVERDUE_US: Final = 2_000 * EXPIRY_DELAY_MS
"""How long a key goes before new holds and reservations after a hold has postponed its expiry."""


class ExpiryTimer:
    """Proposes the expiry entries of one voter while it leads.

    Call ``tick`` at ``deadline_us``, and ``plan`` after a leader has applied entries.
    """

    def __init__(
        self,
        raft: Raft,
        machine: ShardStateMachine,
        cutoffs: Cutoffs,
        limits: Limits,
        is_reserved: Callable[[ShardId, int], bool],
        now_us: int,
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._cutoffs = cutoffs
        self._rows_max = limits.expiry_rows_max
        self._bytes_max = limits.page_bytes_max
        self._owed_rows = 0
        """The number of key expiries that are owed for recent writes (``EXPIRY_SHARE``), but do not fill an
        entry yet or were delayed.
        """
        self._round_time_us = 0
        """The log's time when ``_expire_keys`` last proposed to expire keys.

        If a key that was due by then still exists, there is a backlog.
        """
        self._unlogged_us_max = 1000 * limits.unlogged_time_ms_max
        self._sessions_every_us = 1000 * limits.session_timeout_ms // _SESSION_CHECKS
        self._sessions_us = now_us + self._sessions_every_us
        self._refused_until_us = 0
        self._is_reserved = is_reserved
        self._overdue_until_us = 0
        self._cutoff_term = 0
        """The term in which the followers were sent this leader's own cutoff, or 0 once they were sent its end."""
        self._listed_through: Expiry = FIRST_EXPIRY
        """Where ``_rows_past_cutoff`` continues. A row that it has passed expires once the cutoff ends."""
        self._has_more_to_list = False
        """Whether the next entry that lists rows follows the previous one without waiting for a tick."""
        self._term = 0
        self._proposed: Index = 0
        """The index of the last entry that ``_propose`` appended, in ``_term``.

        ``tick`` proposes no further key expiry until that entry is applied.
        """
        self.deadline_us = self._sessions_us

    def plan(self, now_us: int) -> None:
        """Recompute ``deadline_us``, because the earliest expiry time may have changed."""
        self._cutoffs.release(now_us)
        expiries, raft = self._machine.expiries, self._raft
        leading = raft.leading
        if leading is not None and not expiries.earliest_ms:
            expiries.first(self._machine.key_range)
        keys_us = NEVER_US
        if leading is not None and expiries.earliest_ms < NEVER_MS:
            raft.advance(now_us)
            due_us = now_us + 1000 * expiries.earliest_ms - leading.time_us
            # Align the deadline to the host's clock, so that one wake-up serves all shards.
            keys_us = _next_multiple(now_us, _TICK_US)
            if self._has_more_to_list and self._may_propose(now_us):
                keys_us = _next_multiple(now_us, _GATHER_US)
            elif due_us < keys_us and self._may_propose(now_us) and expiries.earliest_ms <= self._until_ms(NEVER_US):
                if self._is_delayed(now_us):
                    due_us = max(due_us, now_us)
                keys_us = min(keys_us, _next_multiple(due_us, _GATHER_US))
        raft.clock.is_polled = keys_us < NEVER_US
        self.deadline_us = min(self._sessions_us, max(keys_us, now_us))

    def tick(self, now_us: int) -> None:
        """Propose entries for the sessions and keys that are due, if this replica leads, and set the next deadline."""
        raft = self._raft
        raft.advance(now_us)
        if now_us >= self._sessions_us:
            self._sessions_us = now_us + self._sessions_every_us
            before_us = None if raft.leading is None else self._machine.expirable_before(raft.leading.time_us)
            if before_us is not None:
                self._propose(EntryKind.EXPIRY, before_us.to_bytes(8, "little"), now_us)
        if raft.leading is not None and self._may_propose(now_us) and not self._is_delayed(now_us):
            self._expire_keys(raft.leading.time_us, now_us)
        self.plan(now_us)

    def before_write(self, operations: int, size_bytes: int, now_us: int) -> None:
        """While keys are due, propose expiry entries in proportion to a write that is about to be appended.

        A commit round can contain any number of writes, so no fixed number of entries per round could keep up. The
        expiry entries are appended first, so that a full log refuses the write and not the expiry. Raises the same
        errors as ``Raft.propose``.
        """
        earliest_ms, leading = self._machine.expiries.earliest_ms, self._raft.leading
        if not 0 < earliest_ms < NEVER_MS or leading is None or earliest_ms > self._until_ms(leading.time_us):
            return
        rows = EXPIRY_SHARE * max(operations, size_bytes * self._rows_max // self._bytes_max)
        self._owed_rows += rows
        if self._is_delayed(now_us):
            return
        # What a delay has left owing is spread over the following writes, so that no single write waits for all of it.
        entries = min(self._owed_rows // self._rows_max, 2 * rows // self._rows_max + 1)
        self._owed_rows -= entries * self._rows_max
        for _ in range(entries):
            self._raft.propose(EntryKind.KEY_EXPIRY, self._payload(self._rows_max), now_us)

    def _expire_keys(self, time_us: int, now_us: int) -> None:
        self._has_more_to_list = False
        expiries = self._machine.expiries
        row = expiries.first(self._machine.key_range)
        if expiries.earliest_ms == NEVER_MS:
            return
        if row is not None and row[0] <= self._until_ms(time_us):
            self._propose_round(CATCH_UP_ENTRIES if 1000 * row[0] <= self._round_time_us else 1, time_us, now_us)
            self._round_time_us = time_us
        elif self._cutoff_term == self._raft.term or self._cutoffs.own_ms() < NEVER_MS:
            self._announce_cutoff(time_us, now_us)
        elif self._raft.clock.passed_us >= self._unlogged_us_max:
            # Record the elapsed time in an empty entry. After a restart, a host knows the time by which keys expire
            # only from the timestamps of its entries.
            self._propose(EntryKind.NOOP, b"", now_us)

    def _announce_cutoff(self, time_us: int, now_us: int) -> None:
        """Tell the followers the cutoff or its end, as one of them may lead next. Only the listed keys expire.

        An inherited cutoff is left out, because frequent elections would otherwise keep it forever.
        """
        cutoff_ms = self._cutoffs.own_ms()
        rows, last = self._rows_past_cutoff(time_us)
        if self._propose(EntryKind.KEY_EXPIRY, encode_key_expiry(len(rows), self._bytes_max, cutoff_ms, rows), now_us):
            self._cutoff_term = self._raft.term if cutoff_ms < NEVER_MS else 0
            self._listed_through = last
            is_search_cheap = self._machine.expiries.unflushed_rows <= SEARCHED_ROWS_MAX
            self._has_more_to_list = is_search_cheap and len(rows) == self._rows_max

    def _rows_past_cutoff(self, time_us: int) -> tuple[list[Expiry], Expiry]:
        """Return the next due rows that the cutoff delays although no write needs them, and where the search stopped.

        As in ``_propose_round``, they are about as many as one time slice can read.
        """
        machine, cutoff_ms, until_ms = self._machine, self._cutoff_ms(), time_us // 1000
        is_delaying = 0 < cutoff_ms < machine.expiries.earliest_ms <= until_ms
        spared = self._cutoffs.spared_keys(time_us) if is_delaying else None
        if spared is None:
            return [], self._listed_through
        after = max(self._listed_through, (cutoff_ms + 1, b""))
        rows, last = machine.expiries.search(after, until_ms, machine.key_range, spared, self._rows_max)
        read = len(machine.get_many([key for _, key in rows], self._bytes_max - 1))
        # The entry's limit on bytes may exclude the rows that were not read here, so the next search includes them.
        return rows[: read + ROUND_ROWS_MIN], last if read == len(rows) else rows[read - 1]

    def _propose_round(self, entries: int, time_us: int, now_us: int) -> None:
        """Propose up to ``entries`` expiry entries, but only for as many keys as one time slice can read.

        Otherwise the renewal of a lock could wait behind thousands of disk reads. Each entry contains its limits, so
        all replicas expire the same keys.
        """
        rows_max = entries * self._rows_max
        rows = probe_due_keys(self._machine, self._until_ms(time_us), rows_max, entries * self._bytes_max)
        rows = min(rows_max, max(rows, ROUND_ROWS_MIN))
        while rows > 0:
            self._propose(EntryKind.KEY_EXPIRY, self._payload(min(rows, self._rows_max)), now_us)
            rows -= self._rows_max

    def _until_ms(self, time_us: int) -> int:
        """Return the time by which a key must be due, for it to expire at the log's time ``time_us``."""
        return min(time_us // 1000, self._cutoff_ms())

    def _cutoff_ms(self) -> int:
        leading = self._raft.leading
        if leading is None:
            return NEVER_MS
        if self._machine.last_applied < leading.opening_index:
            return 0  # An entry of the previous leader may still have a cutoff to inherit.
        return self._cutoffs.earliest_ms(leading.time_us)

    def _payload(self, rows: int) -> bytes:
        if self._cutoffs.own_ms() < NEVER_MS:
            self._cutoff_term = self._raft.term
        return encode_key_expiry(rows, self._bytes_max, self._cutoff_ms())

    def record_overdue(self, now_us: int) -> None:
        """Record that a hold has postponed an expiry."""
        self._overdue_until_us = now_us + OVERDUE_US

    def _is_delayed(self, now_us: int) -> bool:
        """Returns whether a reservation delays expiry. The delay affects the whole shard.

        An overdue key goes first. Otherwise holds and reservations could take turns to keep it forever.
        """
        return now_us >= self._overdue_until_us and self._is_reserved(self._raft.log.shard, now_us)

    def _may_propose(self, now_us: int) -> bool:
        is_in_flight = self._term == self._raft.term and self._machine.last_applied < self._proposed
        return not is_in_flight and now_us >= self._refused_until_us

    def _propose(self, kind: int, payload: bytes, now_us: int) -> bool:
        try:
            entry = self._raft.propose(kind, payload, now_us)
        except Overloaded:
            self._refused_until_us = now_us + _GATHER_US  # Retry later: expiry is allowed to be late.
            return False
        self._term, self._proposed = entry.term, entry.index
        return True


def _next_multiple(us: int, step_us: int) -> int:
    return us - us % step_us + step_us
