"""The main loop: drives one host with the inbox, the network and the disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import trio

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed, SnapshotRefused
from shardraft.host.events import (
    ChunkStaged,
    LevelHeld,
    LevelRaised,
    ReplicaCreated,
    ReplicaRemoved,
    ShardMapPersisted,
    SnapshotInstalled,
    SnapshotNotSpooled,
    SnapshotNotStaged,
    SnapshotRejected,
    SnapshotSpooled,
    StateFlushed,
)
from shardraft.host.host import Host
from shardraft.host.ports import Store, install
from shardraft.host.turn import (
    DropSnapshot,
    FenceHosts,
    HoldLevel,
    HostLogEvent,
    InstallSnapshot,
    LevelCommand,
    LevelTurn,
    RemoveReplica,
    ReplicaCommand,
    SnapshotCommand,
    SpoolSnapshot,
    StageChunk,
    StateBatch,
    Turn,
)
from shardraft.server.arrivals import LogCommitted
from shardraft.server.disk import STOP_SECONDS_MAX, DiskThread
from shardraft.server.inbox import Inbox
from shardraft.server.turns import Network, Turns
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.commits import LEARNER_LINGER_US, LogCommits, LogStore, nothing
from shardraft.storage.log.writers import make_writer
from shardraft.storage.pacing import LoopPace

STATE_NICENESS: Final = 5
"""Nobody waits for a flush while memory has room: a third of the processor, where loops want all of it."""


class LoopStore(Store, LogStore, Protocol):
    """A store whose log is committed from the loop."""

    def sweep(self) -> bool:
        """Delete some of what belongs to no replica, on the thread of the state; whether there is more of it."""
        ...

    def merge_when_idle(self) -> bool:
        """Do a little of what makes later reads cheaper, on the thread of the state; whether there is more of it."""
        ...


class Driver:
    """Carries out turns. Understands nothing of what it carries.

    ``on_log_events`` hears what the host says, ``on_addresses`` to which hosts links are to be kept, ``on_levels`` that all
    links are to be told how far the host is with feature levels; ``on_failure`` is called once when a disk fails, and
    the caller then ends the process (docs/protocol.md, "Promises"). ``on_dial`` hears where to look for a parent.
    """

    def __init__(
        self,
        host: Host,
        store: LoopStore,
        network: Network,
        inbox: Inbox,
        limits: Limits,
        on_log_events: Callable[[tuple[HostLogEvent, ...]], None],
        on_failure: Callable[[BaseException], None],
        on_addresses: Callable[[tuple[HostAddress, ...]], None],
        on_levels: Callable[[], None] = nothing,
        on_dial: Callable[[str], None] = lambda endpoint: None,
    ) -> None:
        self._host = host
        self._store = store
        self._network = network
        self._inbox = inbox
        self._on_log_events = on_log_events
        self._on_addresses = on_addresses
        self._on_levels = on_levels
        self._on_dial = on_dial
        self.on_fence: Callable[[FenceHosts], None] = lambda command: None
        self._log_thread = DiskThread("shardraft-log", on_failure, inbox.call_soon)
        self._writer = make_writer()
        linger_us = LEARNER_LINGER_US if host.tier else 0
        self._log = LogCommits(
            store, self._writer, self._log_thread.submit, self._log_committed, on_failure, linger_us=linger_us
        )
        inbox.add(self._writer.fileno(), self._log.hear)
        self._state = DiskThread(
            "shardraft-state", on_failure, inbox.call_soon, when_idle=store.merge_when_idle, niceness=STATE_NICENESS
        )
        self._pace = LoopPace()
        self._snapshots = DiskThread("shardraft-copies", on_failure, inbox.call_soon)
        self._turns = Turns(
            host, network, inbox.arrivals, limits.turn_events_max, self._log, self._carry_out, self._carry_out_levels
        )

    async def run(self, until: Callable[[], bool]) -> None:
        """Take events, step, begin a turn, carry it out, until ``until()`` is true after a turn.

        ``Inbox.wake`` makes it look again. It may be cancelled between two turns, and run again.
        """
        self._log.go_on()  # A start may find files that nobody needs.
        while not until():
            await self._take_turn()
            self._turns.go_on(until)

    async def flush(self) -> None:
        """Go on taking turns until everything that was applied is flushed."""
        flushing = self._host.flushing
        while not flushing.idle:
            flushing.want()
            self._turns.begin([])
            await self._take_turn()

    async def _take_turn(self) -> None:
        await self._inbox.wait(self._turns.next_deadline_us)
        self._turns.take()

    def _carry_out(self, turn: Turn) -> None:
        if turn.state_batch is not None:
            self._flush(turn.state_batch)
        if turn.shard_map is not None:
            self._keep(turn.shard_map)
        for command in turn.snapshots:
            self._copy(command)
        for change in turn.replicas:
            self._change_replica(change)
        if turn.addresses is not None:
            self._on_addresses(turn.addresses)
        for connection in turn.closes:
            self._network.close(connection)
        for endpoint in turn.dials:
            self._on_dial(endpoint)
        for fence in turn.fences:
            self.on_fence(fence)
        if turn.log_events:
            self._on_log_events(turn.log_events)

    def _carry_out_levels(self, levels: LevelTurn) -> None:
        if levels.notice is not None:
            self._on_levels()
        for command in levels.commands:
            self._state.submit(self._keeping(command))

    def _keeping(self, command: LevelCommand) -> Callable[[], Callable[[], None]]:
        def job() -> Callable[[], None]:
            if isinstance(command, HoldLevel):
                self._store.hold_level(command.level)
                return lambda: self._inbox.put(LevelHeld(now_us(), command))
            self._store.raise_level(command.level)
            return lambda: self._inbox.put(LevelRaised(now_us(), command.level))

        return job

    def _log_committed(self, numbers: list[int]) -> None:
        self._inbox.put(LogCommitted(numbers))

    def _flush(self, batch: StateBatch) -> None:
        def job() -> Callable[[], None]:
            self._store.commit_state(batch)
            return lambda: self._inbox.put(StateFlushed(now_us(), batch.number))

        self._state.submit(job)

    def _keep(self, shard_map: ShardMap) -> None:
        def job() -> Callable[[], None]:
            self._store.save_shard_map(shard_map)
            return lambda: self._inbox.put(ShardMapPersisted(now_us(), shard_map))

        self._state.submit(job)

    def _change_replica(self, command: ReplicaCommand) -> None:
        if isinstance(command, RemoveReplica):
            self._remove_replica(command)
            return

        def job() -> Callable[[], None]:
            self._store.create_replica(command.replica, command.state)
            return lambda: self._inbox.put(ReplicaCreated(now_us(), command.state.shard))

        self._state.submit(job)

    def _remove_replica(self, command: RemoveReplica) -> None:
        """Tombstone and state first, then the log on its own thread, behind every batch submitted so far."""

        def job() -> Callable[[], None]:
            self._store.remove_replica(command.shard, command.replica)

            def remove() -> Callable[[], None]:
                self._store.remove_log(command.shard)
                return lambda: self._inbox.put(ReplicaRemoved(now_us(), command.shard))

            return lambda: self._log.submit(remove)

        self._state.submit(job)
        self._state.submit(self._sweep)

    def _sweep(self) -> Callable[[], None]:
        """Give the room of a replica back now, piece by piece between other jobs: it may have left for want of room."""
        if not self._store.sweep():
            return nothing
        self._pace.give_way()
        return lambda: self._state.submit(self._sweep)

    def _copy(self, command: SnapshotCommand) -> None:
        if isinstance(command, SpoolSnapshot):
            self._spool(command)
        elif isinstance(command, DropSnapshot):
            self._snapshots.submit(self._dropping(command))
        elif isinstance(command, StageChunk):
            self._state.submit(self._staging(command))
        else:
            self._install(command)

    def _spool(self, command: SpoolSnapshot) -> None:
        def job() -> Callable[[], None]:
            try:
                index, term, chunks = self._store.spool_snapshot(command.shard, command.snapshot_id, command.level)
            except SnapshotFailed as failed:
                not_spooled = SnapshotNotSpooled(now_us(), command.shard, command.snapshot_id, str(failed))
                return lambda: self._inbox.put(not_spooled)
            event = SnapshotSpooled(now_us(), command.shard, command.snapshot_id, index, term, chunks)
            return lambda: self._inbox.put(event)

        # Its read transaction needs no writer's thread, and a flush need not wait for it.
        self._snapshots.submit(job)

    def _dropping(self, command: DropSnapshot) -> Callable[[], Callable[[], None]]:
        def job() -> Callable[[], None]:
            self._store.drop_snapshot(command.snapshot_id)
            return nothing

        return job

    def _staging(self, command: StageChunk) -> Callable[[], Callable[[], None]]:
        def job() -> Callable[[], None]:
            try:
                self._store.stage_chunk(command.shard, command.number, command.data)
            except SnapshotRefused:
                pass  # What was staged is gone with it, and the install that follows is refused and says why.
            except SnapshotFailed as failed:
                not_staged = SnapshotNotStaged(now_us(), command.shard, command.receipt, str(failed))
                return lambda: self._inbox.put(not_staged)
            self._pace.give_way()
            if not command.is_awaited:
                return nothing
            return lambda: self._inbox.put(ChunkStaged(now_us(), command.shard, command.receipt))

        return job

    def _install(self, command: InstallSnapshot) -> None:
        """State first, then the log is reset on its own thread, behind every batch submitted so far."""

        def job() -> Callable[[], None]:
            try:
                state = install(self._store, command)
            except SnapshotFailed as failed:
                rejected = SnapshotRejected(now_us(), command.shard, command.number, str(failed))
                return lambda: self._inbox.put(rejected)

            def reset() -> Callable[[], None]:
                self._store.reset_log(command.shard, command.index, command.term)
                return lambda: self._inbox.put(SnapshotInstalled(now_us(), command.shard, command.number, state))

            return lambda: self._log.submit(reset)

        self._state.submit(job)

    async def close(self) -> bool:
        """Let the disk threads finish what they were given, and end them; False when one hangs.

        The store may be closed only after True: a thread that hangs is inside it.
        """
        with trio.CancelScope(shield=True):
            ended = [await thread.stop() for thread in (self._log_thread, self._state, self._snapshots)]
            ended.append(await trio.to_thread.run_sync(self._writer.stop, STOP_SECONDS_MAX))
        if not all(ended):
            return False
        self._inbox.close()
        return True
