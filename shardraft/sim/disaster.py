"""Another end of a simulation: a majority of the hosts is lost for good, and an operator recovers what is left.

Survivors crash in the middle of that, and the operator begins again. Then every shard must take writes, with revisions
that were never given out, all replicas must be equal, and nothing committed may be lost that any survivor held.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from shardraft.admin.procedure import Progress
from shardraft.admin.recover import RecoveryPlan, ShardRecovery, recover
from shardraft.errors import ShardraftError
from shardraft.host.replica import Replica
from shardraft.host.turn import Turn
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.kv.machine import MachineImage
from shardraft.raft.ready import LogWrite
from shardraft.sim.checks.invariants import Invariants
from shardraft.sim.checks.oracle import ShardOracle
from shardraft.sim.faults.crash_points import CrashPoint, Point
from shardraft.sim.procedures import SimAdmin
from shardraft.sim.process import Process
from shardraft.sim.recovery_clients import KEY_MARKER, RecoveryClients
from shardraft.sim.world import World
from shardraft.types import HostId, Index, ShardId
from shardraft_router.core import RouterLimits

ATTEMPTS_MAX: Final = 8
"""So often the operator begins again; only the first attempts meet crashes."""
_CRASHING_ATTEMPTS: Final = 2
_CRASH_POINTS: Final = (Point.ASKED, Point.STAGED, Point.INSTALLED, Point.RESET, Point.DURABLE, Point.SPOOLED)
_PATIENCE_US: Final = 60_000_000
_STEP_US: Final = 10_000
_WALL_US: Final = 1_800_000_000_000_000


class _Aftermath(Invariants):
    """What is checked once the history has a gap: that nothing is promised early. The rest is judged at the end."""

    def __init__(self, world: World) -> None:
        self._before = world.invariants
        super().__init__(world.shard_map, world.codec, world.config)
        self.stores.update(self._before.stores)

    def oracle(self, shard: ShardId) -> ShardOracle:
        """The history up to the disaster, which is all that the disconnected clients can have seen."""
        return self._before.oracle(shard)

    def check_written(self, host: HostId, write: LogWrite, *, is_learner: bool) -> None:
        return

    def check_recovered(self, host: HostId, *, is_learner: bool) -> None:
        return

    def check_flushed(self, host: HostId, image: MachineImage) -> None:
        return

    def check_replicas(self, process: Process) -> None:
        return

    def check_turn(self, process: Process, turn: Turn) -> None:
        for _, messages in turn.messages:
            self.check_promises(process.node, messages)


class Disaster:
    """Strikes a world whose faults have stopped, as they left it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(world.options.seed ^ 0xD15A)
        self._before = world.invariants
        self._shards = [shard.shard for shard in world.shard_map.shards]
        hosts = [process.node for process in world.voters() if process.node not in world.absent]
        self._lost = sorted(self._random.sample(hosts, min(len(hosts) - 1, len(hosts) // 2 + 1)))
        self._hosts = [host for host in hosts if host not in self._lost]
        self._left = [each for each in world.processes.values() if each.is_learner or each.node in self._hosts]
        self._endpoints = [process.endpoint for process in self._left]
        self._fenced: list[HostId] = []
        self._clients = RecoveryClients(world)

    def run(self) -> int:
        """Lose, recover and judge; how many replicas were compared. Raises ``SimulationFailure``."""
        world = self._world
        self._strike()
        kept = {shard: self._committed_and_left(shard) for shard in self._shards}
        led = [shard for shard in self._shards if self._has_majority(shard)]
        world.invariants = _Aftermath(world)
        if not any(self._recovers(attempt) for attempt in range(ATTEMPTS_MAX)):
            raise world.failure(f"recovery: shards are without a majority after {ATTEMPTS_MAX} attempts")
        self._check_fencing()
        self._clients.await_progress(self._wait)
        self._clients.finish(self._wait, [shard for shard in self._shards if self._was_recovered(shard)])
        if world.options.transactions:
            self._wait(lambda: not world.unfinished_transactions(), "a transaction stays open or keeps its keys")
        compared = 0
        for shard in self._shards:
            self._probe(shard)
            self._wait(partial(self._are_equal, shard), f"the replicas of shard {shard} stay different")
            for replica in self._replicas(shard):
                if shard in led and replica.machine.lineage:
                    raise world.failure(f"recovery: shard {shard} had its majority and was not left alone")
                self._check_kept(replica, kept[shard])
                compared += 1
        world.invariants = self._before
        return compared

    def _strike(self) -> None:
        world = self._world
        world.heal()
        if world.options.locks or world.options.watchers or world.options.readers:
            self._start_clients()
        world.workload.running = False
        self._clients.is_after_loss = True
        world.note(f"hosts {self._lost} are lost for good")
        for node, process in world.processes.items():
            if process.is_up and (node in self._lost or process.stopped or self._random.random() < 0.3):
                world.crash(node)
            if node in self._lost:
                process.impersonates = True  # Nothing starts it again.
            elif not process.is_up:
                world.start_process(node)
        world.run(5.0)
        # What the clients of before are told is judged by a history that is about to end.
        former = [client for client in world.clients if client not in self._clients.clients]
        world.cut([(client.node, node) for client in former for node in world.processes])
        world.cut([(node, client.node) for client in former for node in world.processes])
        world.run(2.0)

    def _start_clients(self) -> None:
        """Let clients work, in the end with writes that reach no survivor and will therefore be lost."""
        world = self._world
        self._clients.start([self._key_in(shard, KEY_MARKER) for shard in self._shards])
        self._clients.await_progress(self._wait)
        cut = [(lost, process.node) for lost in self._lost for process in self._left]
        world.cut(cut)
        world.run(self._random.random())
        world.uncut(cut)

    def _key_in(self, shard: ShardId, prefix: bytes) -> bytes:
        number = 0
        while self._world.shard_map.locate(b"%s-%d" % (prefix, number))[0].shard != shard:
            number += 1
        return b"%s-%d" % (prefix, number)

    def _was_recovered(self, shard: ShardId) -> bool:
        hosts = [process.host for process in self._left if process.host is not None]
        return any(host.replicas[shard].machine.lineage for host in hosts if shard in host.replicas)

    def _committed_and_left(self, shard: ShardId) -> Index:
        """The last committed entry that lies on the disk of a survivor."""
        logs = [process.disk.store.logs[shard] for process in self._left if shard in process.disk.store.logs]
        index = self._before.commit_index(shard)
        while index and not any(log.term_at(index) == self._before.committed_term(shard, index) for log in logs):
            index -= 1
        return index

    def _has_majority(self, shard: ShardId) -> bool:
        return self._world.leader_of(shard) is not None

    # The operator.

    def _recovers(self, attempt: int) -> bool:
        """Run ``recover`` as an operator does: first the plan, then for real. True if there was nothing to do."""
        world, random = self._world, self._random
        for process in self._left:
            process.crash_point = None
        self._wait(lambda: all(process.is_up for process in self._left), "a survivor does not start")
        admin, wall_us = SimAdmin(world, self._endpoints), _WALL_US + world.agenda.now_us
        try:
            plan: RecoveryPlan = admin.run(recover(self._endpoints, (), wall_us))
            if not plan.shards:
                return True
            for step in plan.shards:
                if attempt < _CRASHING_ATTEMPTS and random.random() < 0.5:
                    world.processes[step.host].crash_point = CrashPoint(random.choice(_CRASH_POINTS), 1, 100_000)
            lost = [host for host in plan.unreachable_hosts if host not in self._hosts]
            admin.run(recover(self._endpoints, lost, wall_us, allow_empty=True, on_progress=partial(self._count, lost)))
        except ShardraftError as error:
            world.note(f"recover failed: {error}")
            world.run(1.0)
        return False

    def _count(self, lost: list[HostId], event: Progress) -> None:
        if isinstance(event.result, ShardRecovery):
            self._fenced = lost
            is_from_learner = event.result.source_name.startswith("learner")
            self._world.count("recovery from a learner" if is_from_learner else "recovery")

    def _wait(self, condition: Callable[[], bool], failure: str) -> None:
        world = self._world
        deadline_us = world.agenda.now_us + _PATIENCE_US
        while not condition():
            if world.agenda.now_us >= deadline_us:
                raise world.failure(f"recovery: {failure}")
            world.run_until(world.agenda.now_us + _STEP_US)

    # The judgement.

    def _check_fencing(self) -> None:
        """Restart a lost host from its intact disk. ``PeerLinks`` fails the run if a survivor accepts it."""
        world = self._world
        for host in [each for each in self._lost if each in self._fenced][:1]:
            process = world.processes[host]
            world.impersonate(host, process.disk.store)
            world.run(0.2)
            if process.is_up:
                raise world.failure(f"recovery: lost host {host} came back and was not refused")

    def _probe(self, shard: ShardId) -> None:
        world, key = self._world, self._key_in(shard, b"probe")
        endpoints = tuple([world.processes[host].endpoint for host in self._hosts])
        client = world.add_client(RouterLimits(), endpoints=endpoints)
        call = client.core.write(PUT, key, b"", ANY_REVISION, client.clock.now_us() + _PATIENCE_US)
        call.waiter = None
        client.pump()
        self._wait(lambda: call.done and call.error is None, f"shard {shard} takes no write")
        if call.revision <= self._before.oracle(shard).revision:
            raise world.failure(f"recovery: shard {shard} gives out revision {call.revision} a second time")

    def _replicas(self, shard: ShardId) -> list[Replica]:
        """Those of learners and of surviving members; none while one of them is missing."""
        leader = self._world.leader_of(shard)
        if leader is None or leader.host is None:
            return []
        membership = leader.host.voters[shard].raft.membership
        hosts = [each.host for each in self._left if each.is_learner or membership.replica_on(each.node)]
        found = [host.replicas[shard] for host in hosts if host is not None and shard in host.replicas]
        return found if len(found) == len(hosts) else []

    def _are_equal(self, shard: ShardId) -> bool:
        return len({(each.machine.last_applied, each.machine.applied_hash) for each in self._replicas(shard)}) == 1

    def _check_kept(self, replica: Replica, index: Index) -> None:
        """Each key is as it was at ``index``, or as a later write or its expiry may have left it."""
        oracle = self._before.oracle(replica.shard)
        for key in sorted(oracle.keys_at(index)):
            if KEY_MARKER in key:
                continue  # Changed since the recovery, and checked by its own clients.
            stored = replica.machine.get(key)
            if stored is None:
                expires_ms = oracle.expires_ms.get(key)
                has_expired = (
                    key in oracle.expired if expires_ms is None else 1000 * expires_ms <= replica.machine.time_us
                )
                is_kept = has_expired or key in self._before.keys_named_after(replica.shard, index, self._world.codec)
            else:
                is_later = stored.revision > oracle.revision_at(index)
                is_kept = is_later or (stored.revision, stored.value) == oracle.at(key, index)
            if not is_kept:
                raise self._world.failure(f"recovery: a survivor held key {key!r} as of index {index}, and it is lost")
