"""Log batches in flight, and the messages that must wait until they are durable.

At most ``turns_in_flight_max`` batches are in flight. At that limit the host still processes all events, but new writes
accumulate in the next batch, together with the votes and acknowledgements that depend on them (docs/protocol/raft.md,
"Persistence").
"""

from __future__ import annotations

from collections import deque
from typing import Final

import attrs

from shardraft.host.messages import PeerMessage
from shardraft.host.turn import LogBatch
from shardraft.raft.entry import EntryKind
from shardraft.raft.ready import LogWrite
from shardraft.types import HostId, Index, ShardId, Term

SPACED_US_MIN: Final = 100_000
"""If a batch takes longer than this, the batches in flight are spaced evenly.

Otherwise they start together and end together, and most writes wait for two syncs.
"""
SPACED_US_MAX: Final = 2_000_000
"""A longer batch does not widen the spacing, because the disk has probably hung and recovered."""
SHARED_SYNC_WAIT_US_MAX: Final = 2_000
"""The longest wait of a batch for the entries of a transaction's participants. On a faster disk, it does not wait.

Some disks cannot overlap syncs. So if its disk is idle, the coordinator's host delays writing ``Begin`` or ``Commit``
until its replicas of the participants can share the sync. A plain write ends that wait.
"""


@attrs.frozen(slots=True)
class SubmittedTurn:
    """A log batch that was submitted to the store and is not known to be durable yet."""

    number: int
    begun_us: int
    writes: tuple[LogWrite, ...]
    """The batch's log writes. Each is reported to its replica as persisted once the batch is durable."""
    messages: tuple[tuple[HostId, PeerMessage], ...]
    """The messages that may be sent only once the batch is durable, each with its destination."""


class Commits:
    """Collects the next log batch, and tracks the submitted batches until they are durable."""

    def __init__(self, turns_in_flight_max: int) -> None:
        self._turns_in_flight_max = turns_in_flight_max
        self._writes: list[LogWrite] = []
        self._compactions: list[tuple[ShardId, Index, Term]] = []
        self._messages: list[tuple[HostId, PeerMessage]] = []
        self._submitted: deque[SubmittedTurn] = deque()
        """The batches in flight, oldest first. They must become durable in this order."""
        self.slow_us = 0
        """How long the last batch took, up to ``SPACED_US_MAX``; 0 unless that was over ``SPACED_US_MIN``."""
        self._spacing_us = 0
        """The shortest time between the starts of two batches in flight."""
        self._last_sync_us = 0
        self._expected: set[ShardId] = set()
        """The shards whose entries the next batch waits for, until ``_expected_until_us``."""
        self._expected_until_us = 0

    def expect(self, shards: list[ShardId], now_us: int) -> None:
        """If the disk is idle, let this turn's batch wait briefly for entries of ``shards``, to share one sync."""
        if self._last_sync_us > SHARED_SYNC_WAIT_US_MAX and not self._submitted and not self._expected:
            self._expected, self._expected_until_us = set(shards), now_us + SHARED_SYNC_WAIT_US_MAX

    def _awaits_entries(self, now_us: int) -> bool:
        """Returns whether the batch still waits for expected entries. Only transaction steps may be delayed."""
        if not self._writes or now_us >= self._expected_until_us:
            return False
        if any(entry.kind != EntryKind.TRANSACTION for write in self._writes for entry in write.entries):
            return False
        return not self._expected.issubset([write.shard for write in self._writes if write.entries])

    def write(self, write: LogWrite) -> None:
        self._writes.append(write)

    def compact(self, compaction: tuple[ShardId, Index, Term]) -> None:
        self._compactions.append(compaction)

    def hold(self, host: HostId, message: PeerMessage) -> None:
        """Hold ``message`` back until all log writes that were added so far are durable."""
        self._messages.append((host, message))

    @property
    def oldest_begun_us(self) -> int | None:
        """When the oldest batch in flight was submitted, or None if no batch is in flight."""
        return self._submitted[0].begun_us if self._submitted else None

    @property
    def deadline_us(self) -> int | None:
        """When a batch that waits only for its spacing or for expected entries is due, or None if there is none."""
        if self._expected:
            return self._expected_until_us
        if not self._spacing_us or not 0 < len(self._submitted) < self._turns_in_flight_max or not self._has_batch:
            return None
        return self._submitted[-1].begun_us + self._spacing_us

    @property
    def _has_batch(self) -> bool:
        return bool(self._writes) or bool(self._compactions) or bool(self._messages)

    def has_unsubmitted(self, shard: ShardId) -> bool:
        """Returns whether a write or a compaction of ``shard`` is still waiting to be submitted."""
        return any(write.shard == shard for write in self._writes) or any(
            compaction[0] == shard for compaction in self._compactions
        )

    def submit(self, number: int, now_us: int) -> LogBatch | None:
        """Return the log batch of turn ``number``, or None if nothing is waiting or the batch is not due yet.

        If only messages are waiting, the batch is empty. It makes those messages wait until the earlier batches are
        durable.
        """
        if self._expected:
            if self._awaits_entries(now_us):
                return None
            self._expected.clear()
        if not self._has_batch or len(self._submitted) >= self._turns_in_flight_max:
            return None
        if self._spacing_us and self._submitted and now_us < self._submitted[-1].begun_us + self._spacing_us:
            return None
        turn = SubmittedTurn(number, now_us, tuple(self._writes), tuple(self._messages))
        batch = LogBatch(turn.writes, tuple(self._compactions))
        self._writes, self._compactions, self._messages = [], [], []
        self._submitted.append(turn)
        return batch

    def finish(self, number: int, now_us: int) -> SubmittedTurn:
        """Remove and return the oldest batch in flight, which has become durable."""
        turn = self._submitted.popleft()
        assert turn.number == number, "log commits finish in the order they were submitted"
        took_us = now_us - turn.begun_us
        if turn.writes:  # A batch of only messages needs no sync.
            self._last_sync_us = took_us
            self.slow_us = min(took_us, SPACED_US_MAX) if took_us > SPACED_US_MIN else 0
            self._spacing_us = self.slow_us // self._turns_in_flight_max
        return turn
