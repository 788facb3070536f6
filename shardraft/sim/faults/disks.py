"""Disk faults: slow, hung, full, corrupt, wiped and outdated disks.

A disk is wiped, or replaced with an old copy, only if all other hosts can detect that, because they have seen a later
start of the host. In one world this happens to fewer than half of the hosts.

A host that has seen no later start accepts such a disk as the newest. That gap is the cost of detecting outdated disks
without consulting every host, and it is why an operator must never restore a disk.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final, Protocol

from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskUsage
from shardraft.kv.commands import Stored
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.sim.network import Node
from shardraft.sim.process import Process
from shardraft.sim.store import COPY_NONCES, SimStore
from shardraft.sim.world import World
from shardraft.types import HostId, ShardId

DOWN_US: Final = (20_000, 4_000_000)
"""The default range of the downtime of a crashed process."""
SLOW_SYNCS_US: Final = (300_000, 550_000, 700_000, 1_200_000, 2_000_000)


class Schedule(Protocol):
    """The part of the schedule (``Faults``) that each family of faults uses."""

    world: World
    random: Random
    is_running: bool

    def later(self, between_us: tuple[int, int], action: Callable[[], object]) -> None:
        """Run ``action`` after a random delay in the range ``between_us``, unless the schedule has stopped by then."""
        ...

    def crash(self, process: Process, down_us: tuple[int, int] = DOWN_US) -> None:
        """Kill a process, and restart it after a random delay in the range ``down_us``."""
        ...

    def start_again(self, process: Process) -> None:
        """Start ``process`` if it is down."""
        ...

    def cut(self, what: str, directions: list[tuple[Node, Node]], between_us: tuple[int, int]) -> None:
        """Cut the network in ``directions`` for a random time in ``between_us``, and record ``what`` in the trace."""
        ...

    def uncut(self, directions: list[tuple[Node, Node]]) -> None:
        """Restore the network in ``directions``."""
        ...


class DiskFaults:
    """The kinds of disk faults. A fault returns False if it could not be injected."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._replaced: set[HostId] = set()
        """The hosts whose disk was ever replaced. Only membership and size are used, so the order does not matter."""
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._slow_disk,
            self._hang_disk,
            self._tear_batch,
            self._fill_disk,
            self._damage_copy,
            self._damage_entry,
            self._damage_value,
            self._wipe_disk,
            self._put_old_disk_back,
        )
        self.named_only: tuple[Callable[[], bool | None], ...] = (self._small_disk, self._shrink_disk, self._slow_reads)
        self.of_slowness: tuple[Callable[[], bool | None], ...] = (self._slow_syncs, self._hang_majority)

    def _any(self) -> Process:
        return self._schedule.random.choice(list(self._world.processes.values()))

    def _slow_disk(self) -> None:
        schedule, process = self._schedule, self._any()
        slowness = schedule.random.choice((10, 50, 400, 2_000))
        if schedule.random.random() < 0.5:
            self._world.record(f"the disk of {process.node} is {slowness} times slower")
            process.disk.slowness = slowness
        else:
            self._world.record(f"the log of {process.node} is {slowness} times slower")
            process.disk.log_slowness = slowness
        schedule.later((100_000, 3_000_000), lambda: self._good_disk(process))

    def _slow_syncs(self) -> None:
        """Delay the syncs of all hosts and learners alike, as shared storage does."""
        self._set_syncs(self._schedule.random.choice(SLOW_SYNCS_US))
        self._schedule.later((2_000_000, 10_000_000), lambda: self._set_syncs(0))

    def _set_syncs(self, sync_us: int) -> None:
        self._world.record(f"each sync takes {sync_us // 1000} ms longer")
        for process in self._world.processes.values():
            process.disk.sync_us = sync_us

    def _hang_majority(self) -> None:
        voters = self._world.voters()
        for process in self._schedule.random.sample(voters, len(voters) // 2 + 1):
            self._world.record(f"the disk of {process.node} hangs")
            process.disk.hang(log=True, state=True)
            self._schedule.later((2_000_000, 5_000_000), partial(self._release, process))

    def _slow_reads(self) -> None:
        """Flush a host's state and evict it from the page cache, so that time slices end after a few keys."""
        process = self._any()
        store = process.disk.store
        store.read_us = self._schedule.random.choice((1_000, 7_000, TIME_SLICE_US))
        self._world.record(f"each read of the state of {process.node} takes {store.read_us} us")
        if process.host is not None:
            process.host.flusher.want()
        self._schedule.later((500_000, 5_000_000), lambda: self._fast_reads(store))

    def _fast_reads(self, store: SimStore) -> None:
        store.read_us = 0

    def _tear_batch(self) -> None:
        """Slow a host's log so much that batches queue up, then crash the host while they are queued."""
        process = self._schedule.random.choice(self._world.voters())
        self._world.record(f"the log of {process.node} is slow, and it will crash")
        process.disk.log_slowness = 2_000
        self._schedule.later((50_000, 500_000), lambda: self._crash_slow(process))

    def _crash_slow(self, process: Process) -> None:
        self._schedule.crash(process)
        self._good_disk(process)

    def _good_disk(self, process: Process) -> None:
        process.disk.slowness = process.disk.log_slowness = 1

    def _hang_disk(self) -> None:
        """Hang a disk for a while. A process that crashes meanwhile cannot restart until the hang ends."""
        process = self._any()
        log, state = self._schedule.random.choice(((True, True), (True, False), (False, True)))
        what = "disk" if log and state else "log" if log else "state"
        self._world.record(f"the {what} of {process.node} hangs")
        process.disk.hang(log=log, state=state)
        self._schedule.later((200_000, 5_000_000), lambda: self._release(process))

    def _release(self, process: Process) -> None:
        self._world.record(f"the disk of {process.node} does not hang any more")
        process.disk.release()
        self._schedule.start_again(process)

    def _fill_disk(self) -> None:
        process = self._schedule.random.choice(self._world.voters())
        self._world.record(f"the disk of {process.node} is nearly full")
        process.take(DiskSpace, DiskUsage(self._world.config.limits.delete_free_bytes_min))
        self._schedule.later((100_000, 3_000_000), lambda: self._world.free_disk_space(process))

    def _small_disk(self) -> None:
        """Limit the disk space for snapshots, on one host or, half of the time, on all hosts and learners."""
        processes = list(self._world.processes.values())
        some = processes if self._schedule.random.random() < 0.5 else [self._any()]
        free_bytes = self._schedule.random.choice((0, 600, 5_000, 50_000))
        for process in some:
            self._world.record(f"the disk of {process.node} has room for {free_bytes} bytes of copies")
            process.disk.store.snapshot_space_bytes = free_bytes
        self._schedule.later((500_000, 6_000_000), lambda: self._large_disks(some))

    def _large_disks(self, processes: list[Process]) -> None:
        for process in processes:
            self._world.record(f"the disk of {process.node} has room for copies")
            process.disk.store.snapshot_space_bytes = None

    def _shrink_disk(self) -> None:
        """Limit how much logs and states can grow, on one voter host or, half of the time, on all of them."""
        voters = self._world.voters()
        some = voters if self._schedule.random.random() < 0.5 else [self._schedule.random.choice(voters)]
        free_bytes = self._schedule.random.choice((4_000, 15_000, 30_000, 100_000))
        for process in some:
            self._world.record(f"the disk of {process.node} has room for {free_bytes} bytes")
            store = process.disk.store
            store.size_bytes = 0
            usage = store.disk_usage()
            store.size_bytes = usage.log_bytes + usage.state_bytes + free_bytes
            process.take(DiskSpace, store.disk_usage())
        self._schedule.later((500_000, 6_000_000), lambda: self._free_disk_space(some))

    def _free_disk_space(self, processes: list[Process]) -> None:
        for process in processes:
            self._world.record(f"the disk of {process.node} has room again")
            self._world.free_disk_space(process)
            self._schedule.start_again(process)

    def _damage_copy(self) -> None:
        process = self._any()
        self._world.record(f"the next copy that {process.node} sends is damaged")
        process.disk.store.damages_next_chunk = True

    def _damage_entry(self) -> bool:
        """Flip a bit of a log entry, until the disk is repaired."""
        process, shard = self._any(), self._any_shard()
        log = process.disk.store.logs.get(shard)
        if log is None or not log.encoded:
            return False
        position = self._schedule.random.randrange(len(log.encoded))
        self._damage(process, log.encoded[position], f"entry {log.first_index + position} of shard {shard}")
        return True

    def _damage_value(self) -> bool:
        """Flip a bit of a flushed value, until the disk is repaired."""
        process, shard = self._any(), self._any_shard()
        kept = process.disk.store.states.get(shard)
        if kept is None or not kept.items:
            return False
        key = self._schedule.random.choice(sorted(kept.items))
        self._damage(process, kept.items[key], f"the value of {key!r}")
        return True

    def _any_shard(self) -> ShardId:
        return self._schedule.random.choice(self._world.shard_map.shards).shard

    def _damage(self, process: Process, what: bytes | Stored, name: str) -> None:
        """Corrupt ``what`` for a while. Half of the time, also restart the process, so that it reads its entire log."""
        self._world.record(f"on the disk of {process.node}, {name} is damaged")
        process.disk.store.flipped = what
        if self._schedule.random.random() < 0.5:
            self._schedule.crash(process)
        self._schedule.later((500_000, 5_000_000), lambda: self._repair(process))

    def _repair(self, process: Process) -> None:
        self._world.record(f"the disk of {process.node} is as it was written")
        process.disk.store.flipped = None
        self._schedule.start_again(process)

    # Wiped and outdated disks.

    def _wipe_disk(self) -> bool:
        """Restart a host from an empty disk under its old id. Later, give it its newest disk back."""
        process = self._schedule.random.choice(self._world.voters())
        if not self._would_be_detected(process, 1):
            return False
        cluster_id, node = self._world.shard_map.cluster_id, process.node
        blank = SimStore(cluster_id, node, self._world.shard_map, first_nonce=2 * COPY_NONCES)
        self._impersonate(process, blank, "an empty disk")
        return True

    def _put_old_disk_back(self) -> bool:
        """Copy a host's disk and restart the host. Later, replace the disk with the outdated copy."""
        process = self._schedule.random.choice(self._world.voters())
        if not process.is_up or process.impersonates:
            return False
        self._world.record(f"the disk of {process.node} is copied")
        copy = process.disk.store.old_copy()
        self._world.crash(process.node)
        self._world.start_process(process.node)
        self._schedule.later((500_000, 4_000_000), lambda: self._put_back(process, copy))
        return True

    def _put_back(self, process: Process, copy: SimStore) -> None:
        if self._would_be_detected(process, copy.start.incarnation + 1):
            self._impersonate(process, copy, "an old copy of its disk")

    def _would_be_detected(self, process: Process, incarnation: int) -> bool:
        """Returns whether the cluster would detect an outdated disk on ``process`` that starts with ``incarnation``.

        All other hosts must have seen that incarnation or a later one, and a majority must keep their own disks.
        """
        voters = self._world.voters()
        if self._world.options.hosts == 1:
            return False  # A sole voter runs without any peer that could detect the replacement.
        if process.impersonates or 2 * len(self._replaced | {process.node}) >= len(voters):
            return False
        others = [other for other in voters if other is not process]
        return all(other.newest_disk.known_starts.incarnation_of(process.node) >= incarnation for other in others)

    def _impersonate(self, process: Process, store: SimStore, what: str) -> None:
        self._world.record(f"{process.node} gets {what}")
        self._replaced.add(process.node)
        self._world.impersonate(process.node, store)
        self._schedule.later((500_000, 5_000_000), lambda: self._restore_newest_disk(process))

    def _restore_newest_disk(self, process: Process) -> None:
        self._world.record(f"{process.node} gets its newest disk back")
        self._world.put_back_disk(process.node)
        self._schedule.start_again(process)
