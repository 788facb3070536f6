"""An operator that takes backups with the real procedure, during transactions and faults."""

from __future__ import annotations

from random import Random
from typing import Final, TypeAlias

from shardraft.admin.backup import back_up
from shardraft.errors import ShardraftError, SnapshotRefused
from shardraft.kv.commands import Stored
from shardraft.kv.state_machine import MachineState
from shardraft.shards.shard_map import ShardMap
from shardraft.sim.checks.transactions import TransactionHistory
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.operators.procedures import run_as_task
from shardraft.sim.snapshots import StagedSnapshot
from shardraft.sim.world import World
from shardraft_router.core import RouterLimits
from shardraft_router.core.tasks import Steps

_INTERVAL_US_MAX: Final = 2_000_000
_HEALED_US_MAX: Final = 30_000_000

_Snapshots: TypeAlias = list[tuple[MachineState, dict[bytes, Stored]]]


class _MemorySink:
    """A ``BackupSink`` that decodes the snapshots."""

    def __init__(self) -> None:
        self.snapshots: _Snapshots = []
        self._chunks: list[bytes] = []

    def begin(self, shard_map: ShardMap, taken_us: int, founding_id: bytes) -> None:
        self.close()

    def write(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def commit_shard(self) -> None:
        staged = StagedSnapshot()
        for number, chunk in enumerate(self._chunks):
            staged.add(number, chunk)
        self.snapshots.append(staged.decode()[:2])
        self._chunks = []

    def discard_shard(self) -> None:
        self._chunks = []

    def finish(self) -> None:
        assert not self._chunks

    def close(self) -> None:
        self.snapshots, self._chunks = [], []


class BackupOperator:
    """Takes backups at random times, and records the successful ones.

    The backups are checked at the end of the run, when all parts of each transaction are known.
    """

    def __init__(self, world: World, history: TransactionHistory) -> None:
        self.client: SimClient | None = None
        """The client of the running backup, or None. Each backup has its own client, like a run of ``shardraft
        backup``.
        """
        self._world = world
        self._history = history
        self._random = Random(f"backups {world.options.seed}")
        self._taken: list[tuple[int, _Snapshots]] = []
        self._error: Exception | None = None

    def start(self) -> None:
        self._world.agenda.after(self._random.randrange(_INTERVAL_US_MAX), self._tick)

    def _tick(self) -> None:
        if self._world.workload.running:
            if self.client is None:
                self.begin()
            self.start()

    def begin(self) -> None:
        world = self._world
        endpoints = tuple([each.endpoint for each in world.voters() if each.node not in world.absent])
        client = self.client = world.add_client(RouterLimits(), endpoints=endpoints)
        client.core.tasks.spawn(self._back_up(client, endpoints))
        client.pump()

    def _back_up(self, client: SimClient, endpoints: tuple[str, ...]) -> Steps:
        began, sink = self._history.now(), _MemorySink()
        try:
            yield from run_as_task(client, back_up(endpoints, sink, 0, stale=False))
            self._taken.append((began, sink.snapshots))
        except (ShardraftError, SnapshotRefused) as error:  # A real backup also fails if a disk damaged a snapshot.
            self._error = error
        self._world.agenda.after(0, self.stop)

    def stop(self) -> None:
        """Kill the backup that is running, if any."""
        if self.client is not None:
            self.client.kill()
            self.client = None

    def require_backup(self) -> None:
        """Take one backup, and raise ``SimulationFailure`` unless it succeeds. The world must be healed."""
        world, count = self._world, len(self._taken)
        began_us = world.agenda.now_us
        self._error = None
        self.begin()
        while len(self._taken) == count:
            if self.client is None or world.is_stalled("backups", began_us, _HEALED_US_MAX):
                raise world.failure(f"a backup failed after healing: {self._error or 'it never ends'}")
            world.run(0.05)

    def check(self) -> int:
        """Check every backup against the committed history, and return the number of backups.

        Raises ``SimulationFailure`` if a backup is inconsistent.
        """
        for began, snapshots in self._taken:
            for state, items in snapshots:
                oracle, index = self._world.invariants.oracle(state.shard), state.last_applied
                committed = {key: oracle.at(key, index) for key in oracle.keys_at(index)}
                if {key: (stored.revision, stored.value) for key, stored in items.items()} != committed:
                    raise SimulationFailure(f"a backup of shard {state.shard} differs from its state at index {index}")
            self._history.check_backup(began, {state.shard: state.revision for state, _ in snapshots})
        return len(self._taken)
