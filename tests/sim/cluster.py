"""A simulated cluster for scenario tests: the only faults are those that the test injects.

::

    cluster = Cluster()
    leader = cluster.elect()
    cluster.isolate(leader)
    write = cluster.put(b"k", b"v", via=leader)
    cluster.run(seconds=5)
    assert not write.done
    cluster.heal()
    cluster.settle()
    assert cluster.get_everywhere(b"k") is None

The simulator checks its invariants after every event. ``put``, ``delete`` and ``get`` return call objects of the
router's core: once ``done`` is true, the call has its ``error`` or its result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.config import HostConfig
from shardraft.host.host import Host
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.requests import ClientReply, Consistency, ErrorReply
from shardraft.sim.checks.invariants import is_settled
from shardraft.sim.client import SimClient
from shardraft.sim.network import Node
from shardraft.sim.options import SimulationOptions
from shardraft.sim.process import Process
from shardraft.sim.scenarios.read_tree import place_learners
from shardraft.sim.trace import Listener
from shardraft.sim.workloads.keys import WorkloadOptions
from shardraft.sim.world import World
from shardraft.types import HostId, ShardId, Term
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import Call, ReadCall, WriteCall

SETTLE_SECONDS_MAX: Final = 10.0
_STEP_US: Final = 5_000


class Cluster:
    """A simulated cluster of ``hosts`` voter hosts with their shards and learners, controlled step by step by a test.

    ``spares`` are additional hosts, numbered after the voter hosts. They have no replicas until they are added to a
    shard.
    """

    def __init__(
        self,
        *,
        hosts: int = 3,
        spares: int = 0,
        shards: int = 1,
        learners: tuple[int, ...] = (),
        seed: int = 1,
        config: HostConfig | None = None,
        router: RouterLimits | None = None,
        listener: Listener | None = None,
        splits: bool = False,
        regions: int = 0,
    ) -> None:
        options = SimulationOptions(
            seed=seed,
            hosts=hosts,
            spares=spares,
            shards=shards,
            learners=learners,
            faults=False,
            splits=splits,
            regions=regions,
            config=config or HostConfig(),
            workload=WorkloadOptions(clients=0),
        )
        self.world = World(options, listener)
        self._router = router or RouterLimits()
        self._clients: dict[HostId, SimClient] = {}
        place_learners(self.world)
        self.world.start()

    # Time.

    @property
    def now_ms(self) -> float:
        """Simulated time since the cluster started."""
        return self.world.agenda.now_us / 1000

    def run(self, *, seconds: float) -> None:
        """Run the simulation for ``seconds`` of simulated time."""
        self.world.run(seconds)

    def run_until(self, condition: Callable[[], bool], *, seconds_max: float = SETTLE_SECONDS_MAX) -> None:
        """Run until ``condition`` holds. Raises ``SimulationFailure`` if it does not hold within ``seconds_max``."""
        limit_us = self.world.agenda.now_us + int(seconds_max * 1e6)
        while not condition():
            if self.world.agenda.now_us >= limit_us:
                raise self.world.failure(f"it did not come to pass within {seconds_max} s")
            self.world.run_until(self.world.agenda.now_us + _STEP_US)

    def settle(self, *, seconds_max: float = SETTLE_SECONDS_MAX) -> None:
        """Run until every shard has a leader and every replica has applied all committed entries."""
        self.run_until(self.world.has_settled, seconds_max=seconds_max)

    # Roles and processes.

    def elect(self, shard: ShardId = 1) -> HostId:
        """Run until ``shard`` has a leader, and return the leader's host."""
        self.run_until(lambda: self.leader(shard) is not None)
        leader = self.leader(shard)
        assert leader is not None
        return leader

    def elect_other_than(self, host: HostId, shard: ShardId = 1) -> HostId:
        """Run until a host other than ``host`` leads ``shard`` in the latest term, and return the new leader's host."""
        self.run_until(lambda: self.leader(shard) not in (None, host))
        return self.elect(shard)

    def leader(self, shard: ShardId = 1) -> HostId | None:
        """The host that claims to lead ``shard`` in the highest term, or None if no host claims to lead it."""
        process = self.world.leader_of(shard)
        return None if process is None else process.node

    def followers(self, shard: ShardId = 1) -> list[HostId]:
        """The hosts of the shard's members, except the leader's host."""
        return [host for host in self.members(shard) if host != self.leader(shard)]

    def members(self, shard: ShardId = 1) -> list[HostId]:
        """The hosts of the shard's members in the latest committed configuration."""
        return sorted(member.host for member in self.world.invariants.members.committed(shard).members)

    def holders(self, shard: ShardId = 1) -> list[HostId]:
        """The running voter hosts that have a replica of the shard, whether or not that replica is a member."""
        return [p.node for p in self.world.voters() if p.host is not None and shard in p.host.replicas]

    def learners(self) -> list[HostId]:
        """The learners, tier by tier."""
        return [process.node for process in self.world.learners()]

    def process(self, node: HostId) -> Process:
        """The process of a host or learner."""
        return self.world.processes[node]

    def host(self, node: HostId) -> Host:
        """The ``Host`` of a process that is up."""
        host = self.process(node).host
        assert host is not None, f"{node} is down"
        return host

    def term(self, node: HostId, shard: ShardId = 1) -> Term:
        """The current term of a voter."""
        return self.host(node).voters[shard].raft.term

    def leads(self, node: HostId, shard: ShardId = 1) -> bool:
        """Returns whether host ``node`` considers itself the leader of ``shard``."""
        return shard in self.host(node).leads()

    # Faults.

    def crash(self, *nodes: HostId) -> None:
        """Kill these processes."""
        for node in nodes:
            self.world.crash(node)

    def restart(self, *nodes: HostId) -> None:
        """Start these processes from their disks."""
        for node in nodes:
            self.world.start_process(node)

    def isolate(self, node: HostId) -> None:
        """Partition a host from all other hosts and learners. Clients can still reach it."""
        others = [other for other in self.world.processes if other != node]
        self.world.cut([(node, other) for other in others] + [(other, node) for other in others])

    def cut_one_way(self, source: Node, *targets: Node) -> None:
        """Drop everything that ``source`` sends to ``targets``."""
        self.world.cut([(source, target) for target in targets])

    def heal(self) -> None:
        """Remove all partitions, start all processes, and end all disk and network faults."""
        self.world.heal()

    # Operator requests.

    def request_members(self, *, add: HostId = 0, remove: HostId = 0, shard: ShardId = 1) -> int:
        """Send a membership change request to the leader, and return the request id."""
        self.run_until(lambda: self._has_ready_leader(shard))
        request = self.world.operator.change_members(shard, add=add, remove=remove)
        assert request is not None
        return request

    def _has_ready_leader(self, shard: ShardId) -> bool:
        leader = self.leader(shard)
        raft = self.host(leader).voters[shard].raft if leader is not None else None
        return raft is not None and raft.leading is not None and raft.leading.committed_own_term

    def answer(self, request: int) -> ClientReply:
        """Wait for the reply to an operator request and for all leaders' configurations to commit.

        Returns the reply.
        """
        self.run_until(lambda: request in self.world.operator.answers)
        self.run_until(self._steps_are_committed)
        return self.world.operator.answers[request]

    def _steps_are_committed(self) -> bool:
        hosts = [process.host for process in self.world.voters() if process.host is not None]
        rafts = [voter.raft for host in hosts for voter in host.voters.values()]
        return all(raft.membership_index <= raft.commit_index for raft in rafts if raft.leading is not None)

    def change_members(self, *, add: HostId = 0, remove: HostId = 0, shard: ShardId = 1) -> None:
        """Request a membership change, and run until the change is complete."""
        answer = self.answer(self.request_members(add=add, remove=remove, shard=shard))
        # A leader that removes itself steps down when the first step commits, and reports an unknown outcome.
        assert not isinstance(answer, ErrorReply) or answer.error.applied == "unknown", answer
        self.run_until(lambda: self._has_changed(shard, add, remove), seconds_max=30)

    def _has_changed(self, shard: ShardId, add: HostId, remove: HostId) -> bool:
        members = self.members(shard)
        return (not add or add in members) and remove not in members and is_settled(self.world.leader_of(shard), shard)

    def split(self, shard: ShardId, boundary: bytes) -> ShardId:
        """Split ``shard`` at the slot ``boundary``, and run until the split is committed. Returns the child's id."""
        world = self.world
        assert world.splitter is not None, "the cluster was made without splits"
        world.splitter.split(shard, boundary)
        self.run_until(lambda: world.shard_map.shard_of(boundary).shard != shard, seconds_max=20)
        return world.shard_map.shard_of(boundary).shard

    def transfer(self, host: HostId, shard: ShardId = 1) -> int:
        """Request a leadership transfer to ``host``, and return the request id."""
        request = self.world.operator.transfer(shard, host)
        assert request is not None
        return request

    # Client requests.

    def client(self, via: HostId | None = None) -> SimClient:
        """Return a client that can reach every host, or only the host ``via``."""
        name = via or 0
        if name not in self._clients:
            client = self._clients[name] = self.world.add_client(self._router)
            others = [process.node for process in self.world.processes.values() if via not in (None, process.node)]
            self.world.cut([(client.node, other) for other in others])
        return self._clients[name]

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        via: HostId | None = None,
        if_revision: int = ANY_REVISION,
        timeout_seconds: float = 10.0,
    ) -> WriteCall:
        """Begin a put."""
        return self._write(PUT, key, value, if_revision, via, timeout_seconds)

    def delete(self, key: bytes, *, via: HostId | None = None, timeout_seconds: float = 10.0) -> WriteCall:
        """Begin a delete."""
        return self._write(DELETE, key, b"", ANY_REVISION, via, timeout_seconds)

    def _write(
        self, kind: int, key: bytes, value: bytes, condition: int, via: HostId | None, timeout_seconds: float
    ) -> WriteCall:
        client = self.client(via)
        deadline_us = client.clock.now_us() + int(timeout_seconds * 1e6)
        call = client.core.write(kind, key, value, condition, deadline_us)
        call.waiter = None
        client.pump()
        return call

    def get(
        self, key: bytes, *, via: HostId | None = None, stale: bool = False, timeout_seconds: float = 10.0
    ) -> ReadCall:
        """Begin a read."""
        client = self.client(via)
        consistency = Consistency.STALE if stale else Consistency.LINEARIZABLE
        call = client.core.read(key, consistency, client.clock.now_us() + int(timeout_seconds * 1e6))
        call.waiter = None
        client.pump()
        return call

    def wait(self, *calls: Call) -> None:
        """Run until all ``calls`` are done."""
        self.run_until(lambda: all(call.done for call in calls), seconds_max=60.0)

    def write(self, key: bytes, value: bytes) -> int:
        """Put a key, wait for the result, and return the revision. Raises the call's error."""
        call = self.put(key, value)
        self.wait(call)
        if call.error is not None:
            raise call.error
        return call.revision

    def read(self, key: bytes) -> bytes | None:
        """Read linearizably and wait. Raises the call's error."""
        call = self.get(key)
        self.wait(call)
        if call.error is not None:
            raise call.error
        return call.values[0]

    def get_everywhere(self, key: bytes) -> bytes | None:
        """Return the value of ``key`` that the running replicas have applied, and assert that they all agree."""
        shard, routing = self.world.shard_map.locate(key)
        found = {}
        for node, process in self.world.processes.items():
            if process.host is not None and shard.shard in process.host.replicas:
                stored = process.host.replicas[shard.shard].machine.get(routing)
                found[node] = None if stored is None else stored.value
        values = list(found.values())
        assert values.count(values[0]) == len(values), f"replicas differ: {found}"
        return values[0]
