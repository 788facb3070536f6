"""Checks the conditions of a large renewal at the leader, once the shard holds its part (docs/protocol/transactions.md,
"Late checks").

A part may take many turns. The result is that of a check in the log nevertheless, because the hold blocks every write
to its keys, and their expiry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from shardraft.host.serving.cold_writes import may_renew
from shardraft.host.transactions.messages import Vote
from shardraft.host.voter import Voter
from shardraft.kv.commands import Batch, Expiring, Stored
from shardraft.kv.prefetch import PREFETCH_TURN_BYTES_MAX, READ_BYTES_MAX, keys_read_by
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.transactions.apply import find_conflict
from shardraft.kv.transactions.steps import Status, TransactionId
from shardraft.types import ShardId

LATE_CHECK_OPERATIONS_MIN: Final = 64
"""A smaller renewal is checked in the log, which saves a sync. Its few disk reads delay other calls only briefly."""


def needs_late_checks(batch: Batch, shards: list[ShardId], own: Voter, voters: Mapping[ShardId, Voter]) -> bool:
    """``shards`` has the shard of each key. ``own`` is the coordinator, and ``voters`` are its host's replicas."""
    if len(batch.kinds) < LATE_CHECK_OPERATIONS_MIN or not may_renew(batch):
        return False
    if may_renew(batch, must_exist=True):
        return True
    # Unconditional puts with a TTL are common, so cached ones are spared the further sync. The coordinator's part may
    # be too small for a sample, so the largest part is sampled too, even if this host only follows its shard.
    local = [voters[shard] for shard, _ in Counter(shards).most_common() if shard in voters and voters[shard].serving]
    return any(voter.cold_writes.if_uncached(batch) is not None for voter in dict.fromkeys([own, *local[:1]]))


class _PartCheck:
    """The progress of reading one part. Keys without conditions are read too, so that ``Apply`` finds them cached."""

    def __init__(self, part: Batch) -> None:
        self.part = part
        self.unread = keys_read_by(part)
        self.found: dict[bytes, Stored | None] = {}
        """The keys that were read, without their values."""

    def read(self, machine: ShardStateMachine) -> int:
        """Read the next keys, and return the size of their values."""
        found, read_bytes = machine.get_many(self.unread, READ_BYTES_MAX), 0
        for index, stored in enumerate(found):
            self.found[self.unread[index]] = None if stored is None else _without_value(stored)
            read_bytes += 0 if stored is None else len(stored.value)
        self.unread = self.unread[len(found) :]
        return read_bytes


class LateChecks:
    """The parts that one shard's leader is checking, oldest first."""

    def __init__(self, machine: ShardStateMachine) -> None:
        self.parts: dict[TransactionId, _PartCheck] = {}
        self._machine = machine

    def start(self, transaction: TransactionId, part: Batch) -> None:
        self.parts[transaction] = _PartCheck(part)

    def advance(self) -> list[tuple[ShardId, Vote]]:
        """Do one turn's work. Returns the coordinator and the vote of each part that is finished."""
        machine, bytes_left = self._machine, PREFETCH_TURN_BYTES_MAX
        votes: list[tuple[ShardId, Vote]] = []
        for transaction, check in list(self.parts.items()):
            is_held = transaction in machine.transactions.holds
            while is_held and check.unread and bytes_left > 0 and not machine.time_slice.is_over:
                bytes_left -= check.read(machine)
            if not (is_held and check.unread):
                del self.parts[transaction]
                votes.append((transaction[0], self._vote(transaction, check)))
        return votes

    def _vote(self, transaction: TransactionId, check: _PartCheck) -> Vote:
        table, number = self._machine.transactions, transaction[1]
        if transaction not in table.holds:
            # The transaction has ended, or an earlier leader of its coordinator has committed it.
            return Vote(number, Status.CHECKED if transaction in table.receipts else Status.FINISHED)
        conflict = find_conflict(self._machine, check.part, check.found)
        return Vote(number, Status.CHECKED if conflict is None else Status.CONFLICT, conflict)


def _without_value(stored: Stored) -> Stored:
    if isinstance(stored, Expiring):
        return Expiring(stored.revision, b"", stored.expires_ms)
    return Stored(stored.revision, b"")
