"""The one calculation of free disk space, which the host and its store share (docs/internals/storage.md, "Free space").

As a disk fills up, each kind of write stops at its own threshold, so that the writes that free space stop last:

| default | what stops below it |
|---|---|
| 256 MiB | puts, and leading shards that another host can lead |
| 192 MiB | receiving snapshots |
| 128 MiB | a learner's replication, and writing snapshots and backups |
| 64 MiB | deletes |
| 48 MiB | a follower's replication |
| 32 MiB | flushes and merges |

The rest is for votes and empty entries, without which a shard could serve no linearizable read.

A host that is low on space flushes at least every two seconds. Once a merge of all runs could reach the reserve, the
store merges without delay, and only as many of the oldest runs as fit.
"""

from __future__ import annotations

from typing import Final

from shardraft.config import Limits
from shardraft.host.turn import DiskUsage

SMALL_DISK_BYTES: Final = 1 << 30
"""On a smaller disk, snapshots leave at most a quarter of the disk free. Otherwise they might get no space at all."""
ENTRY_GROWTH: Final = 4
"""The disk space that an unflushed entry may need, as a multiple of its size.

It is stored in the log, in a run, and in half-full pages of the main tree.
"""
BUFFERS_PER_ROOM: Final = 64
"""The write buffer is at most this fraction of the room for the state, because each small row may split a page."""
_BUFFERS_PER_SPARE_ROOM: Final = 8
"""The same fraction for the room that would remain if all pages were split."""
_BUFFERS_PER_DELETE_RESERVE: Final = 256
"""The write buffer is at least this fraction of ``delete_free_bytes_min``."""
_SMALL_FLUSH_BYTES: Final = 1 << 20
"""A flush of this size needs no more room than a step of a merge."""
FILE_GROWTH_BYTES_MAX: Final = 1 << 20
"""The state file may grow by this much before its free pages count as too scattered.

Writes are assumed to fit into the free pages after a start with less than 256 MiB on the file system, or once the state
has then shrunk or grown by 64 MiB within its file.
"""
LEARNER_RESERVE_BYTES: Final = 128 << 20
"""A learner pauses this far below its quota, or at half of a smaller one.

Half of the reserve is for the entries that it has already received, and half for its last flush and merge.
"""


def state_limit_bytes(limits: Limits, is_learner: bool) -> int:
    """Return the size of the state at which a host refuses puts, or a learner pauses."""
    quota_bytes = limits.state_bytes_max
    return quota_bytes - min(LEARNER_RESERVE_BYTES, quota_bytes // 2) if is_learner else quota_bytes


class FreeSpace:
    """The room for each kind of write, in bytes. A negative room is the space that must be added to the disk."""

    def __init__(self, usage: DiskUsage, limits: Limits) -> None:
        self.usage = usage
        self._limits = limits
        self._inside_bytes = usage.unused_bytes - usage.merge_bytes
        self.free_bytes = usage.disk_bytes + self._inside_bytes
        """The free space on the file system and inside this process's state file, once the runs are merged."""
        self._outside_bytes = usage.disk_bytes + usage.processes * min(0, self._inside_bytes)
        """The free space on the file system alone, once the runs are merged."""

    @property
    def outside_bytes_min(self) -> int:
        """The part of the reserve that must be free on the file system.

        The log cannot use free pages, and they may be too fragmented for large values. A state file never shrinks, so
        this part falls as the file empties. Otherwise deleting keys could not end the shortage.
        While puts fit into the free pages, they need only room for the log, however full the file becomes again.
        """
        usage, limits = self.usage, self._limits
        most_bytes = limits.disk_free_bytes_min // 2
        least_bytes = min(most_bytes, limits.delete_free_bytes_min * 5 // 4)
        free_pages_bytes = usage.unused_bytes + max(0, usage.siblings_bytes)
        file_bytes = max(1, usage.state_bytes + free_pages_bytes)
        needed_bytes = most_bytes - (most_bytes - least_bytes) * (free_pages_bytes >> 20 << 20) // file_bytes
        return min(needed_bytes, limits.delete_free_bytes_min * 9 // 8) if usage.reuses_pages else needed_bytes

    def reserve_bytes(self, is_learner: bool) -> int:
        """Return the free space below which a process is low on disk space.

        A learner stops later than the hosts, so that on a disk of the same size it still receives their deletes.
        """
        return self._limits.disk_free_bytes_min // (2 if is_learner else 1)

    def for_puts(self, is_learner: bool = False, was_low: bool = False) -> int:
        """Return the room until the process is low on disk space. If it ``was_low``, it must first regain a margin."""
        margin_bytes = self._limits.disk_regained_bytes if was_low else 0
        return min(self._total_room(is_learner) - margin_bytes, self._outside_room() - margin_bytes // 8)

    def _total_room(self, is_learner: bool) -> int:
        """The processes share one reserve. Otherwise an emptied sibling's file would keep this process low for good."""
        return self.free_bytes + self.usage.siblings_bytes - self.reserve_bytes(is_learner)

    def _outside_room(self) -> int:
        return self._outside_bytes - max(self.outside_bytes_min, self._limits.delete_free_bytes_min)

    def for_deletes(self) -> int:
        return self._outside_bytes - self._limits.delete_free_bytes_min

    def for_following(self) -> int:
        """Return the room for a leader's entries. A follower thus stores what an equally full leader accepts."""
        return self.for_deletes() + self._limits.delete_free_bytes_min // 4

    def for_logs(self) -> int:
        """Return the size that the log's files may have without making the host low on disk space."""
        limits, usage = self._limits, self.usage
        spare_bytes = self._outside_bytes - limits.disk_free_bytes_min - limits.disk_regained_bytes
        return usage.log_bytes + spare_bytes // (usage.processes if spare_bytes > 0 else 1)

    def for_state_file(self) -> int:
        """Return by how much flushes and merges may grow the state file."""
        return (self.usage.disk_bytes - self._limits.delete_free_bytes_min // 2) // self.usage.processes

    def for_snapshot_files(self) -> int:
        return max(0, self._outside_bytes - self._snapshot_reserve(self.outside_bytes_min))

    def for_received_snapshots(self) -> int:
        """Return the room in the state for snapshots. A replica that missed the deletes needs one to free its space."""
        if not self.for_snapshot_files():
            return 0
        reserve_bytes = self._snapshot_reserve(self._limits.disk_free_bytes_min * 3 // 4)
        return max(0, self.usage.disk_bytes + self._inside_bytes - reserve_bytes)

    def _snapshot_reserve(self, reserve_bytes: int) -> int:
        size_bytes = self.usage.size_bytes
        return min(reserve_bytes, size_bytes // 4) if 0 < size_bytes < SMALL_DISK_BYTES else reserve_bytes

    # What a process may accept before it measures again.

    def unflushed_bytes_max(self) -> int:
        """Return the total size of the unflushed entries that the disk can take."""
        room_bytes = self.for_deletes() + self._limits.delete_free_bytes_min // 2
        return max(0, room_bytes) // (ENTRY_GROWTH * self.usage.processes)

    def unflushed_put_bytes_max(self) -> int:
        """Like ``unflushed_bytes_max``, but leaves room for deletes.

        It reaches a little into the reserve. Otherwise puts would become ever slower instead of being refused.
        """
        room_bytes = min(self.for_puts() + self._limits.disk_regained_bytes, self.for_deletes() // 2)
        return max(0, room_bytes) // (ENTRY_GROWTH * self.usage.processes)

    def buffer_bytes_max(self) -> int:
        """Return the size of write buffer whose flush and merge leave room for deletes."""
        usage = self.usage
        room_bytes = self.for_deletes() // usage.processes + max(0, self._inside_bytes)
        size_bytes = max(room_bytes // BUFFERS_PER_ROOM, (room_bytes - usage.state_bytes) // _BUFFERS_PER_SPARE_ROOM)
        # A buffer can reach twice its limit, and must still fit after the flush before it.
        size_bytes = min(size_bytes, self.for_state_file() // _BUFFERS_PER_SPARE_ROOM)
        return max(size_bytes, 1 + self._limits.delete_free_bytes_min // _BUFFERS_PER_DELETE_RESERVE)

    def flush_bytes_max(self) -> int:
        """Return the largest write buffer that fits, even in half-full pages. Negative if no flush may begin."""
        room_bytes = self.for_state_file()
        if room_bytes < 0 or self.usage.must_merge_first:
            return -1
        return max(_SMALL_FLUSH_BYTES, (room_bytes + min(room_bytes, self.usage.unused_bytes)) // 2)

    # What operators see.

    def shortage(self, is_learner: bool, unflushed_bytes: int) -> str:
        """Describe the lack of space, with the amount that ends it."""
        usage = self.usage
        text = f"its disk has {in_whole_mib(usage.disk_bytes)} left"
        if usage.unused_bytes >> 20:
            text += f" and {in_whole_mib(usage.unused_bytes)} in the state's file"
            if self._total_room(is_learner) >= self._limits.disk_regained_bytes:
                copy_fits = usage.state_bytes <= self._outside_bytes
                advice = "; `shardraft shrink` returns them" if copy_fits else ""
                text += f" (which the log and large values may be unable to use{advice})"
        pending_bytes = usage.processes * (ENTRY_GROWTH - 1) * unflushed_bytes
        missing_mib = -(-(pending_bytes + max(1, -self.for_puts(is_learner, True))) >> 20)
        return f"{text}, and {(usage.disk_bytes >> 20) + missing_mib:,} MiB are needed: add {missing_mib:,} MiB"

    def gauges(self, is_learner: bool) -> dict[str, int]:
        """Return the process's data, the size of it at which the disk is low, and its share of the disk."""
        usage = self.usage
        data_bytes = usage.state_bytes + usage.merge_bytes
        room_bytes = 0
        if self.for_puts(is_learner) >= 0:
            room_bytes = self._total_room(is_learner)
            # Free pages count unless the file system is about to end the puts. Otherwise the warning would outlast the
            # deletes that it advises, because they free nothing outside the state file.
            if self._outside_room() < self._limits.disk_regained_bytes // 2:
                room_bytes = self.for_puts(is_learner)
            # The log gives up its space before puts are refused.
            log_bytes = max(0, usage.log_bytes - self._limits.host_log_bytes_min)
            room_bytes = room_bytes // usage.processes + log_bytes
        return {
            "disk_data_bytes": data_bytes,
            "disk_limit_bytes": data_bytes + room_bytes,
            "disk_size_bytes": usage.size_bytes // usage.processes,
        }


class PageReuse:
    """Detects that writes fit into the free pages of a state file that has grown close to the end of its disk.

    LMDB does not report how scattered its free pages are, so the evidence is the size of the file.
    Growth shows that they are too scattered for the present values. A large change of the state without growth shows
    that deletes have freed more pages, or that puts are using them.
    """

    def __init__(self) -> None:
        self.is_assumed = False
        self._file_bytes: int | None = None
        self._state_bytes_min = self._state_bytes_max = 0
        """The extremes of the state's size since the file last grew."""

    def measured(self, usage: DiskUsage, limits: Limits) -> None:
        file_bytes = usage.state_bytes + usage.unused_bytes
        is_scarce = usage.disk_bytes < limits.disk_free_bytes_min
        if self._file_bytes is None or not is_scarce or file_bytes > self._file_bytes + FILE_GROWTH_BYTES_MAX:
            # A restart must not end the puts of a host that was reusing its pages.
            self.is_assumed = is_scarce and self._file_bytes is None
            self._file_bytes = file_bytes
            self._state_bytes_min = self._state_bytes_max = usage.state_bytes
        self._state_bytes_min = min(self._state_bytes_min, usage.state_bytes)
        self._state_bytes_max = max(self._state_bytes_max, usage.state_bytes)
        if self._state_bytes_max - self._state_bytes_min >= limits.disk_regained_bytes // usage.processes:
            self.is_assumed = True


def in_whole_mib(size_bytes: int) -> str:
    return f"{size_bytes >> 20:,} MiB"
