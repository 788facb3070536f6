"""When applied state is written to disk. ``compaction`` then drops the log entries that it covers.

Entries are applied in memory and flushed atomically, as *images* (docs/protocol/log.md, "Applied state"). An image
takes the stored state to exactly the state at its ``last_applied``, and is submitted only once the log is persisted up
to that index. The log, not the flush, makes a write durable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.config import Limits
from shardraft.host.replica import APPLY_BYTES_MAX, Replica
from shardraft.host.turn import StateBatch
from shardraft.host.watches.history import FLUSH_SAVED_BYTES_MAX, SAVED_BYTES_MAX
from shardraft.kv.cuts.cut import NO_LIMIT
from shardraft.kv.dead_rows import DeadRows
from shardraft.kv.state_machine import LOOKUP_BYTES, MachineImage
from shardraft.types import Index, ShardId

CAPTURED_ITEMS_MAX: Final = 512
"""A turn captures no further image after this many sessions and transaction items, which take about 10 ms."""
IMAGE_ITEMS: Final = 16
"""The fixed cost of capturing one image, as a number of such items."""
EARLY_FLUSH_PAUSE_US_MIN: Final = 100_000
EARLY_FLUSH_PAUSES: Final = 4
"""After a flush that reads have caused, the next such flush waits this many times as long as that one took.

It also waits for at least ``EARLY_FLUSH_PAUSE_US_MIN``.
"""
NEARLY_FULL_PERCENT: Final = 150
"""From this share of one write buffer on, replies to large writes wait (``serving.delayed_replies``).

Applying stops at 200.
"""
_BUFFERS_WITHOUT_SPACE: Final = 3
"""How many write buffers a host fills if it cannot flush. A crash can leave a little over two in the log."""
_IMAGE_BYTES: Final = 64 << 10
"""The fixed cost of flushing one image, as an equivalent number of buffered bytes."""
_PAST_ITEM_BYTES: Final = 1024
"""Encoding this much of a past costs as much as one of ``CAPTURED_ITEMS_MAX``."""
_APPLIED_ENTRY_BYTES: Final = 32 << 10
"""The fixed cost of applying one entry, as an equivalent number of bytes copied."""
_APPLIED_OPERATION_BYTES: Final = 1024
"""The cost of applying one operation, as an equivalent number of bytes copied."""


class _Flush:
    """A flush in progress. ``images[i]`` belongs to ``replicas[i]``."""

    def __init__(self, number: int, shards: list[ShardId], own_cut: dict[ShardId, Index]) -> None:
        self.number = number
        self.own_cut = own_cut
        self.uncaptured = sorted(shards, reverse=True)
        """The shards whose images are still to be captured, the next one last. They stay dirty until then."""
        self.history_bytes_max = min(SAVED_BYTES_MAX, FLUSH_SAVED_BYTES_MAX // len(shards))
        self.replicas: list[Replica] = []
        self.images: list[MachineImage] = []


class Flusher:
    """The flush policy of a host: one flush at a time, covering every replica that has applied entries.

    A flush begins when the write buffers reach ``write_buffer_bytes_max`` or ``flush_age_ms_max``, or when a compaction
    or a snapshot needs it. At twice ``write_buffer_bytes_max``, no further entries are applied (``stalled``). An
    *early flush* begins when reads keep skipping deletions in the buffers (``kv.dead_rows``).

    The store can take seconds to merge for a flush. The flushed buffer's room is then released in step with that merge,
    so that writes wait often and briefly, instead of once for the whole merge. A flush of a buffer that is not full
    begins only after that merge. The exception is a flush that a split waits for: it is even submitted during the
    merge, and takes over the rest of it and the room that is not yet released.

    The images of many replicas are captured over several turns. Each is consistent by itself, and no rule relates the
    applied indexes of different shards.
    """

    def __init__(self, limits: Limits) -> None:
        self.buffer_bytes_max = self._usual_buffer_bytes_max = limits.write_buffer_bytes_max
        """The size at which a flush begins. It falls as the disk fills up, or as a learner nears its quota."""
        self._fitting_bytes = 1 << 60
        """The largest buffer that the disk has room for."""
        self._apply_bytes_max = APPLY_BYTES_MAX
        self._age_us_max = self._usual_age_us_max = 1000 * limits.flush_age_ms_max
        self._dirty: dict[ShardId, Replica] = {}
        """The replicas with applied entries that are in no flush yet."""
        self._oldest_us = 0
        """When ``_dirty`` last became non-empty, or the last flush began if that is later."""
        self._number = 0
        self._waiting: _Flush | None = None
        """The flush that is capturing its replicas' states, or waits until their logs are persisted up to those
        states and the previous flush's merging has ended.
        """
        self._submitted: _Flush | None = None
        """The flush that the store is writing. At most one of ``_waiting`` and ``_submitted`` is set."""
        self._wanted = False
        self.own_cut: Callable[[], dict[ShardId, Index]] = dict
        """Returns the indexes above which a flush must keep what writes have replaced. Set by ``CutMemory``."""
        self.dead_rows = DeadRows()
        """The buffered deletions that reads have skipped since the last flush ended."""
        self._early_begun_us: int | None = None
        """When the flush in progress began, if it is an early flush."""
        self._early_allowed_us = 0
        self._turn_apply_bytes_max = limits.turn_apply_bytes_max
        self._turn_apply_bytes = 0
        """The work of applying entries since the last ``take``, which each turn calls once."""
        self.applied_shards: list[ShardId] = []
        """The shards that have applied entries since the last ``take``."""
        self.buffer_bytes = 0
        """The total size of all replicas' write buffers, including what is being flushed."""
        self._flushed_bytes = 0
        """The size of the buffers that the last flush has emptied, plus the room that it has taken over."""
        self._unmerged_percent = 0
        """How much remains of the last flush's merging. That part of ``_flushed_bytes`` is not yet released."""

    @property
    def _unreleased_bytes(self) -> int:
        return self._flushed_bytes * self._unmerged_percent // 100

    @property
    def is_nearly_full(self) -> bool:
        """Whether the write buffers have little room, and a flush or merge that will release more is in progress."""
        if self._waiting is None and self._submitted is None and not self._unmerged_percent:
            return False
        return 100 * (self.buffer_bytes + self._unreleased_bytes) >= NEARLY_FULL_PERCENT * self.buffer_bytes_max

    @property
    def stalled(self) -> bool:
        """Whether the write buffers are so large that no entry may be applied until a flush or merge advances."""
        if self.buffer_bytes + self._unreleased_bytes < 2 * self.buffer_bytes_max:
            return False
        if self.lacks_space and self.buffer_bytes_max > 0:
            # No flush will complete, and reads wait for the committed entries.
            return self.buffer_bytes >= _BUFFERS_WITHOUT_SPACE * self._usual_buffer_bytes_max
        return True

    @property
    def lacks_space(self) -> bool:
        """Whether the next flush must wait for disk space."""
        return self.buffer_bytes > self._fitting_bytes and self._waiting is None and self._submitted is None

    def must_postpone(self, replica: Replica) -> bool:
        """Returns whether ``replica`` must wait for the next turn, because others have used up this one.

        Entries that read nothing from the store need no time slice, so they never wait for another shard's disk reads.
        """
        if replica.is_prefetching and replica.machine.time_slice.is_over:
            return True
        return self._turn_apply_bytes >= self._turn_apply_bytes_max

    @property
    def idle(self) -> bool:
        """Whether all applied entries are flushed, and the store has merged for them."""
        return not self._dirty and self._waiting is None and self._submitted is None and not self._unmerged_percent

    @property
    def deadline_us(self) -> int | None:
        if self._waiting is not None and self._waiting.uncaptured:
            return 0
        if not self._dirty or self._waiting is not None or self._submitted is not None or self.lacks_space:
            return None
        if self._unmerged_percent:
            return None  # The end of the merge is an event.
        due_us = self._oldest_us + self._age_us_max
        return min(due_us, self._early_allowed_us) if self._is_wanted_by_reads() else due_us

    def _is_wanted_by_reads(self) -> bool:
        dead_rows = self.dead_rows
        if not dead_rows.skipped or self._unmerged_percent:
            return False
        return dead_rows.justify(self.buffer_bytes + _IMAGE_BYTES * len(self._dirty))

    def apply(self, replica: Replica, now_us: int) -> None:
        """Apply the committed entries of ``replica``, up to one turn's limit, and account for the buffered bytes."""
        machine = replica.machine
        applied, buffered = machine.last_applied, machine.buffer_bytes
        work = _work_bytes(replica)
        replica.apply_committed(self._apply_bytes_max)
        self._turn_apply_bytes += _work_bytes(replica) - work
        if machine.last_applied == applied:
            return
        self.buffer_bytes += machine.buffer_bytes - buffered
        self.applied_shards.append(replica.shard)
        self.mark_dirty(replica, now_us)

    def space_changed(self, is_low: bool) -> None:
        """Limit the flush delay to two seconds on low disk space, because deletes free space only once flushed."""
        self._age_us_max = min(self._usual_age_us_max, 2_000_000) if is_low else self._usual_age_us_max

    def limit_flushes(self, bytes_max: int, fitting_bytes: int) -> None:
        """Keep each flush near ``bytes_max``, or apply no entries if that is 0. Begin none above ``fitting_bytes``."""
        self._fitting_bytes = fitting_bytes
        self.buffer_bytes_max = min(self._usual_buffer_bytes_max, bytes_max)
        self._apply_bytes_max = min(APPLY_BYTES_MAX, bytes_max)

    def want(self) -> None:
        """Request a flush as soon as possible, whatever the buffer size, because a snapshot or compaction needs it."""
        self._wanted = True

    def take(self, now_us: int, is_awaited: bool = False) -> StateBatch | None:
        """Return the flush to submit, or None unless one is due and all its entries are persisted in the log.

        ``is_awaited`` means that a shard applies nothing until it is flushed.
        """
        self._turn_apply_bytes = 0
        self.applied_shards.clear()
        if self._submitted is not None:
            return None
        if self._waiting is None and self._due(now_us, is_awaited) and not self.lacks_space:
            self._begin(now_us)
        flush = self._waiting
        if flush is None or not self._capture(flush):
            return None
        if self._unmerged_percent and not is_awaited:
            return None  # Otherwise flushes would outpace the merge, and use up the store's runs.
        for replica, image in zip(flush.replicas, flush.images, strict=True):
            if replica.log.persisted_index < image.state.last_applied:
                return None
        self._waiting, self._submitted = None, flush
        return StateBatch(flush.number, tuple(flush.images))

    def _due(self, now_us: int, is_awaited: bool) -> bool:
        if not self._dirty:
            self._wanted = False
            return False
        if self._unmerged_percent and not is_awaited:
            # The flush must wait for the merge anyway. If it began now, it would stay small: it would release hardly
            # any room during its own share of the merging, and all writes would stall for that long.
            return self.buffer_bytes >= self.buffer_bytes_max
        if self._wanted or self.buffer_bytes >= self.buffer_bytes_max:
            return True
        if now_us >= self._early_allowed_us and self._is_wanted_by_reads():
            return True
        return now_us - self._oldest_us >= self._age_us_max

    def _begin(self, now_us: int) -> None:
        self._number += 1
        self._early_begun_us = now_us if self._is_wanted_by_reads() else None
        self._waiting = _Flush(self._number, list(self._dirty), self.own_cut())
        self._oldest_us = now_us
        self._wanted = False

    def _capture(self, flush: _Flush) -> bool:
        """Capture this turn's share of the images of ``flush``. Returns whether it has all of them."""
        items = 0
        while flush.uncaptured and items < CAPTURED_ITEMS_MAX:
            shard = flush.uncaptured[-1]
            replica = self._dirty.get(shard)
            if replica is not None and not items:
                replica.machine.time_slice.begin()  # Busy polls must not starve the flush.
            if replica is not None and not replica.machine.past.prepare_flush(flush.own_cut.get(shard, NO_LIMIT)):
                break
            self._dirty.pop(flush.uncaptured.pop(), None)
            if replica is not None:  # Otherwise it was suspended or removed meanwhile.
                machine = replica.machine
                items += IMAGE_ITEMS + machine.session_count + machine.transactions.unencoded_items
                flush.replicas.append(replica)
                flush.images.append(replica.begin_flush(flush.history_bytes_max))
                items += len(flush.images[-1].state.past) // _PAST_ITEM_BYTES
                if machine.time_slice.is_over:
                    break
        return not flush.uncaptured

    def flushed(self, number: int, now_us: int, is_merging: bool = False) -> None:
        """Complete the submitted flush, which is durable."""
        flush = self._submitted
        assert flush is not None, "a flush finished, but none was submitted"
        assert flush.number == number, "flushes finish in the order they were submitted"
        self._submitted = None
        self.dead_rows.skipped = 0
        bytes_before = self.buffer_bytes
        for replica in flush.replicas:
            machine = replica.machine
            buffered = machine.buffer_bytes
            machine.end_flush()
            self.buffer_bytes += machine.buffer_bytes - buffered
        self._flushed_bytes = self._unreleased_bytes + bytes_before - self.buffer_bytes
        self.merge_advanced(100 if is_merging else 0, now_us)

    def merge_advanced(self, remaining_percent: int, now_us: int) -> None:
        self._unmerged_percent = remaining_percent
        if self._early_begun_us is not None:
            pause_us = EARLY_FLUSH_PAUSES * (now_us - self._early_begun_us)
            self._early_allowed_us = now_us + max(pause_us, EARLY_FLUSH_PAUSE_US_MIN)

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


def _work_bytes(replica: Replica) -> int:
    """Return a counter that grows with the work of applying entries, as an equivalent number of bytes copied."""
    machine = replica.machine
    fixed = _APPLIED_ENTRY_BYTES * machine.last_applied + _APPLIED_OPERATION_BYTES * machine.revision
    return fixed + replica.written_bytes + LOOKUP_BYTES * machine.lookups
