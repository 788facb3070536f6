"""Reads a shard's part of each snapshot read at the leader, once the shard holds it.

A part may take several turns. Its rows are consistent nevertheless, because the hold blocks every write to it.
"""

from __future__ import annotations

from typing import Final

from shardraft.host.transactions.messages import Vote
from shardraft.kv.commands import Batch, ranges_of
from shardraft.kv.ranges import RangeQuery
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.transactions.steps import Status, TransactionId
from shardraft.kv.walk import KeyWalk
from shardraft.requests.snapshot_reads import encode_rows
from shardraft.shards.keyspace import SLOT_BYTES
from shardraft.types import Revision, ShardId

TURN_STEPS_MAX: Final = 256
"""The most pages that a shard reads in one turn. A page of an empty range has no bytes, but seeks in every run."""


class _RangeRows:
    """The first ``limit`` rows of one range, collected page by page."""

    def __init__(self, query: RangeQuery) -> None:
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.revisions: list[Revision] = []
        self.size_bytes = 0
        self.is_done = False
        self._query = query
        within = query.within
        self._walk = KeyWalk(within or query.span, 0 if within is None else SLOT_BYTES, query.reverse, True)

    def read_page(self, machine: ShardStateMachine, bytes_max: int) -> int:
        """Read the next page, and return its cost in bytes."""
        query = self._query
        page = self._walk.read([machine], [query.span], query.limit - len(self.keys), bytes_max)
        if page is None:
            return bytes_max
        values = [b"" if query.keys_only else stored.value for stored in page.found]
        self.keys += page.keys
        self.values += values
        self.revisions += [stored.revision for stored in page.found]
        self.size_bytes += sum([len(key) for key in page.keys]) + sum([len(value) for value in values])
        self.is_done = page.rest is None or len(self.keys) >= query.limit
        return page.spent_bytes


class _PartRead:
    """The progress of reading one part. Its reply has one value and one revision for each operation."""

    def __init__(self, part: Batch, bytes_max: int) -> None:
        self.values: list[bytes] = []
        self.revisions: list[Revision] = []
        self.is_done = False
        self._part = part
        self._ranges = ranges_of(part)
        self._rows: _RangeRows | None = None
        self._bytes_left = bytes_max

    def step(self, machine: ShardStateMachine, page_bytes_max: int) -> int:
        """Read one page of a range, or else the next single keys, and return the cost in bytes.

        A part that exceeds the size of a reply ends early, with fewer values than it has operations.
        """
        if len(self.values) >= len(self._ranges):
            return self._read_keys(machine)
        query = self._ranges[len(self.values)]
        if not query.is_inside(machine.key_range):
            self._add(b"", 0)
            return 0
        rows = self._rows or _RangeRows(query)
        spent_bytes = rows.read_page(machine, page_bytes_max)
        self._rows = None if rows.is_done else rows
        if rows.size_bytes > self._bytes_left:
            self.is_done = True
        elif rows.is_done:
            self._add(encode_rows(rows.keys, rows.values, rows.revisions), machine.revision + 1)
        return spent_bytes

    def _read_keys(self, machine: ShardStateMachine) -> int:
        first, bytes_left = len(self.values), self._bytes_left
        for stored in machine.get_many(self._part.keys[first:], max(0, bytes_left)):
            self._add(b"" if stored is None else stored.value, 0 if stored is None else stored.revision)
        self.is_done = self._bytes_left < 0 or len(self.values) == len(self._part.keys)
        return bytes_left - self._bytes_left

    def _add(self, value: bytes, revision: Revision) -> None:
        self.values.append(value)
        self.revisions.append(revision)
        self._bytes_left -= len(value)


class SnapshotReads:
    """The parts that one shard's leader is reading, oldest first."""

    def __init__(self, machine: ShardStateMachine, bytes_max: int) -> None:
        self._machine = machine
        self._bytes_max = bytes_max
        self._parts: dict[TransactionId, _PartRead] = {}

    @property
    def is_idle(self) -> bool:
        return not self._parts

    def start(self, transaction: TransactionId, part: Batch, bytes_max: int | None = None) -> None:
        self._parts[transaction] = _PartRead(part, min(bytes_max or self._bytes_max, self._bytes_max))

    def advance(self) -> list[tuple[ShardId, Vote]]:
        """Do one turn's work. Returns the coordinator and the vote of each part that is finished."""
        machine, bytes_left, steps_left = self._machine, self._bytes_max, TURN_STEPS_MAX
        votes: list[tuple[ShardId, Vote]] = []
        for transaction, read in list(self._parts.items()):
            # A hold ends early only if the transaction has ended at the coordinator, which then needs no values.
            is_held = transaction in machine.transactions.holds
            while is_held and not read.is_done and bytes_left > 0 and steps_left > 0 and not machine.time_slice.is_over:
                bytes_left -= read.step(machine, self._bytes_max)
                steps_left -= 1
            if read.is_done or not is_held:
                del self._parts[transaction]
                status = Status.OK if is_held else Status.FINISHED
                votes.append((transaction[0], Vote(transaction[1], status, None, read.values, read.revisions)))
        return votes
