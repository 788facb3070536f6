"""The errors with which a stuck learner refuses bounded and causal reads (docs/protocol/tree.md, "Stuck learners").

A router recognizes their text, and stops waiting for the learner. Routers up to 0.5.0 stop waiting only after
``Unavailable``, which has two drawbacks for them. Their stale reads avoid the learner too, for as long as it has
been unavailable. And a read that finds no other replica raises ``TooStale`` or ``NotYet`` only if it has received one.
So a connection gets ``Unavailable`` as every second refusal of a shard, and never while it makes stale reads.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import ShardraftError, Unavailable
from shardraft.requests.error_texts import Reason, has_reason, with_reason
from shardraft.types import ShardId

STALE_READER_US: Final = 1_000_000
"""A connection counts as making stale reads for this long after one."""


class _Reader:
    """A connection that has had a read refused."""

    def __init__(self) -> None:
        self.reads_stale_until_us = 0
        self.due_unavailable: set[ShardId] = set()
        """The shards whose next refusal is ``Unavailable``."""


class StuckRefusals:
    """Chooses the kind of error for each refusal of a stuck learner."""

    def __init__(self) -> None:
        self._readers: dict[int, _Reader] = {}

    def stale_read(self, connection: int, now_us: int) -> None:
        if self._readers and connection in self._readers:
            self._readers[connection].reads_stale_until_us = now_us + STALE_READER_US

    def error_for(self, connection: int, shard: ShardId, error: ShardraftError, now_us: int) -> ShardraftError:
        """Return the error to send on ``connection`` in place of ``error``, which is usually ``error`` itself."""
        if not has_reason(error, Reason.LEARNER_STUCK):
            return error
        reader = self._readers.setdefault(connection, _Reader())
        if shard not in reader.due_unavailable or now_us < reader.reads_stale_until_us:
            reader.due_unavailable.add(shard)
            return error
        reader.due_unavailable.remove(shard)
        return with_reason(Reason.LEARNER_STUCK, Unavailable(str(error), shard=shard))

    def connection_closed(self, connection: int) -> None:
        self._readers.pop(connection, None)
