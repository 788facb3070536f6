"""When applied state is written to disk. ``compaction`` then drops the log entries that it covers.

Entries are applied in memory and flushed atomically, as *images* (docs/protocol.md, "Applied state"). An image takes
the stored state to exactly the state at its ``last_applied``, and is submitted only once the log is persisted up to
that index. The log, not the flush, makes a write durable.
"""

from __future__ import annotations

import attrs

from shardraft.config import Limits
from shardraft.host.replica import Replica
from shardraft.host.turn import StateBatch
from shardraft.kv.machine import MachineImage
from shardraft.types import ShardId


@attrs.frozen(slots=True)
class _Flush:
    """A flush in progress. ``images[i]`` belongs to ``replicas[i]``."""

    number: int
    replicas: tuple[Replica, ...]
    images: tuple[MachineImage, ...]


class Flusher:
    """The flush policy of a host: one flush at a time, covering every replica that has applied entries.

    A flush begins when the write buffers reach ``write_buffer_bytes_max`` or ``flush_age_ms_max``, or when a compaction
    or a snapshot needs it. At twice ``write_buffer_bytes_max``, no further entries are applied (``stalled``).
    """

    def __init__(self, limits: Limits) -> None:
        self._flushed_bytes_min = limits.write_buffer_bytes_max
        self._stalled_bytes_min = 2 * limits.write_buffer_bytes_max
        self._age_us_max = self._usual_age_us_max = 1000 * limits.flush_age_ms_max
        self._dirty: dict[ShardId, Replica] = {}
        """The replicas with applied entries that are in no flush yet."""
        self._oldest_us = 0
        """When ``_dirty`` last became non-empty."""
        self._number = 0
        self._waiting: _Flush | None = None
        """The flush that has captured its replicas' states, and waits until their logs are persisted up to those
        states.
        """
        self._submitted: _Flush | None = None
        """The flush that the store is writing. At most one of ``_waiting`` and ``_submitted`` is set."""
        self._wanted = False
        self.buffer_bytes = 0
        """The total size of all replicas' write buffers, including what is being flushed."""

    @property
    def stalled(self) -> bool:
        """Whether the write buffers are so large that no entry may be applied until a flush completes."""
        return self.buffer_bytes >= self._stalled_bytes_min

    @property
    def idle(self) -> bool:
        """Whether all applied entries are flushed."""
        return not self._dirty and self._waiting is None and self._submitted is None

    @property
    def deadline_us(self) -> int | None:
        if not self._dirty or self._waiting is not None or self._submitted is not None:
            return None
        return self._oldest_us + self._age_us_max

    def apply(self, replica: Replica, now_us: int) -> None:
        """Apply the committed entries of ``replica``, up to one turn's limit, and account for the buffered bytes."""
        machine = replica.machine
        applied, buffered = machine.last_applied, machine.buffer_bytes
        replica.apply_committed()
        if machine.last_applied == applied:
            return
        self.buffer_bytes += machine.buffer_bytes - buffered
        self.mark_dirty(replica, now_us)

    def space_changed(self, is_low: bool) -> None:
        """Limit the flush delay to two seconds on low disk space, because deletes free space only once flushed."""
        self._age_us_max = min(self._usual_age_us_max, 2_000_000) if is_low else self._usual_age_us_max

    def want(self) -> None:
        """Request a flush as soon as possible, whatever the buffer size, because a snapshot or compaction needs it."""
        self._wanted = True

    def take(self, now_us: int) -> StateBatch | None:
        """Return the flush to submit, or None unless one is due and all its entries are persisted in the log."""
        if self._submitted is not None:
            return None
        if self._waiting is None and self._due(now_us):
            self._begin()
        flush = self._waiting
        if flush is None:
            return None
        for replica, image in zip(flush.replicas, flush.images, strict=True):
            if replica.log.persisted_index < image.state.last_applied:
                return None
        self._waiting, self._submitted = None, flush
        return StateBatch(flush.number, flush.images)

    def _due(self, now_us: int) -> bool:
        if not self._dirty:
            self._wanted = False
            return False
        if self._wanted or self.buffer_bytes >= self._flushed_bytes_min:
            return True
        return now_us - self._oldest_us >= self._age_us_max

    def _begin(self) -> None:
        self._number += 1
        replicas = tuple(self._dirty[shard] for shard in sorted(self._dirty))
        self._waiting = _Flush(self._number, replicas, tuple(r.begin_flush() for r in replicas))
        self._dirty = {}
        self._wanted = False

    def flushed(self, number: int) -> tuple[Replica, ...]:
        """Complete the submitted flush, which is durable. Returns the replicas whose ``flushed_index`` advanced."""
        flush = self._submitted
        assert flush is not None, "a flush finished, but none was submitted"
        assert flush.number == number, "flushes finish in the order they were submitted"
        self._submitted = None
        for replica in flush.replicas:
            machine = replica.machine
            buffered = machine.buffer_bytes
            machine.end_flush()
            self.buffer_bytes += machine.buffer_bytes - buffered
        return flush.replicas

    def suspend(self, replica: Replica) -> None:
        """Exclude ``replica`` from the next flush, which would overwrite the snapshot that is about to be installed."""
        self._dirty.pop(replica.shard, None)

    def resume(self, replica: Replica, now_us: int) -> None:
        """Undo ``suspend`` after a failed snapshot install, so that the buffer of ``replica`` is flushed after all."""
        if replica.machine.last_applied > replica.machine.flushed_index:
            self.mark_dirty(replica, now_us)

    def replaced(self, replica: Replica) -> None:
        """Stop counting the buffer of ``replica``, which is about to be dropped because a snapshot was installed."""
        self.buffer_bytes -= replica.machine.buffer_bytes

    def remove(self, replica: Replica) -> None:
        """Forget ``replica`` and its buffer, because the replica is about to be removed."""
        self.suspend(replica)
        self.replaced(replica)

    def mark_dirty(self, replica: Replica, now_us: int) -> None:
        """Include ``replica`` in the next flush."""
        if not self._dirty:
            self._oldest_us = now_us
        self._dirty[replica.shard] = replica

    def is_flushing(self, replica: Replica) -> bool:
        """Returns whether a flush that contains an image of ``replica`` is in progress."""
        return any(flush is not None and replica in flush.replicas for flush in (self._waiting, self._submitted))
