"""Log batches in flight, and the messages that must wait until they are durable.

At most ``turns_in_flight_max`` batches are in flight. At that limit the host still processes all events, but new writes
accumulate in the next batch, together with the votes and acknowledgements that depend on them (docs/protocol/raft.md,
"Persistence").
"""

from __future__ import annotations

from collections import deque

import attrs

from shardraft.host.messages import PeerMessage
from shardraft.host.turn import LogBatch
from shardraft.raft.ready import LogWrite
from shardraft.types import HostId, Index, ShardId, Term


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

    def has_unsubmitted(self, shard: ShardId) -> bool:
        """Returns whether a write or a compaction of ``shard`` is still waiting to be submitted."""
        return any(write.shard == shard for write in self._writes) or any(
            compaction[0] == shard for compaction in self._compactions
        )

    def submit(self, number: int, now_us: int) -> LogBatch | None:
        """Return the log batch of turn ``number``, or None if nothing is waiting or too many batches are in flight.

        If only messages are waiting, the batch is empty. It makes those messages wait until the earlier batches are
        durable.
        """
        if not (self._writes or self._compactions or self._messages):
            return None
        if len(self._submitted) >= self._turns_in_flight_max:
            return None
        turn = SubmittedTurn(number, now_us, tuple(self._writes), tuple(self._messages))
        batch = LogBatch(turn.writes, tuple(self._compactions))
        self._writes, self._compactions, self._messages = [], [], []
        self._submitted.append(turn)
        return batch

    def finish(self, number: int) -> SubmittedTurn:
        """Remove and return the oldest batch in flight, which has become durable."""
        turn = self._submitted.popleft()
        assert turn.number == number, "log commits finish in the order they were submitted"
        return turn
