"""``--addresses``: a long-lived client must keep up with a cluster whose processes and addresses change.

A learner starts late. With the planner, a new host takes over the address of a lost host (``faults.hosts``). At the end
some processes swap their addresses, and then the entire cluster moves to new ones. The hosts must find each other, and
the client can reach them only through a service name, which is the only endpoint that it was configured with.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import attrs

from shardraft.requests import Consistency, MapRequest
from shardraft.shards.parts import part_endpoints, part_ids
from shardraft.shards.shard_map import HostAddress
from shardraft.sim.process import Process
from shardraft.sim.scenarios.moved_peers import MovedPeers
from shardraft.sim.workloads.keys import HOT_KEYS
from shardraft.sim.world import World
from shardraft_router.core import Call, RouterLimits
from shardraft_router.core.freshness import Demand, Freshness

_SERVICE: Final = "service:7000"
_TIMEOUT_US: Final = 20_000_000
_POLLS_MAX: Final = 20
_SEARCH_SECONDS_MAX: Final = 60


class AddressChanges:
    """The ``--addresses`` scenario.

    Create the object before the world starts, call ``start`` afterwards, and call ``finish`` once the world has healed.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"addresses {world.options.seed}")
        if world.learners():
            late = world.learners()[-1]
            world.absent.add(late.node)
            world.agenda.after(int(self._random.random() * world.options.seconds * 1e6), self._start_late, late)

    def start(self) -> None:
        self._point_service()
        self._client = self._world.add_client(RouterLimits(), lambda call: None, (_SERVICE,))
        self._client.pump()

    def finish(self) -> None:
        self._point_service()
        self._require("connecting", self._client.core.await_map)
        # Check this before any stale read, which would itself trigger the discovery of learners.
        self._require_learners()
        self._require_reads("after healing")
        peers, present = MovedPeers(self._world), self._present()
        chosen = self._random.sample(present, self._random.randint(1, len(present)))
        chosen = [process for process in chosen if not process.parts]  # Parts need consecutive ports.
        self._move({process: chosen[number - 1].endpoint for number, process in enumerate(chosen)}, peers)
        self._require_reads("after processes swapped their addresses")
        self._world.count("cluster moved")
        self._move({process: f"moved{process.node}:7000" for process in present}, peers)
        self._require_reads("after the cluster moved")
        self._require_stored_addresses()

    def _present(self) -> list[Process]:
        return [process for process in self._world.processes.values() if process.node not in self._world.absent]

    def _point_service(self) -> None:
        self._world.reassigned[_SERVICE] = self._random.choice([one for one in self._present() if not one.is_learner])

    def _start_late(self, learner: Process) -> None:
        self._world.count("late learner")
        self._world.absent.discard(learner.node)
        self._world.start_process(learner.node)

    def _move(self, endpoints: dict[Process, str], peers: MovedPeers) -> None:
        """Restart processes at ``endpoints``. One voter host is down until the others have found each other.

        Like a host with ``--join``, each voter host is given only its own address and that of one other host.
        """
        world = self._world
        voters = [process for process in self._present() if not process.is_learner]
        self._random.shuffle(voters)
        late = voters[-1]
        for first in [each for each in endpoints if each.node in part_ids(each.node, each.parts)[:1]]:
            parts = [world.processes[node] for node in part_ids(first.node, first.parts)]
            endpoints.update(zip(parts, part_endpoints(first.node, first.parts, endpoints[first]), strict=True))
        moved = {process.endpoint: endpoint for process, endpoint in endpoints.items()}
        world.vacated.update(moved.keys() - set(moved.values()))
        restarted = [each for each in self._present() if each in endpoints or each.is_learner or each is late]
        for process in restarted:
            world.crash(process.node)
            process.endpoint = endpoints.get(process, process.endpoint)
            process.parents = tuple([moved.get(parent, parent) for parent in process.parents])
            world.reassigned[process.endpoint] = process
        for number, process in enumerate(voters):
            if process in restarted:
                _store_own_address(process)
                peers.seeds[process.node] = (self._random.choice(voters[:number] or voters).endpoint,)
        for process in restarted:
            if process is not late:
                world.start_process(process.node)
        self._require_connected(voters[:-1])
        world.start_process(late.node)
        self._require_connected(voters)
        self._point_service()

    def _require_connected(self, voters: list[Process]) -> None:
        world = self._world
        pairs = [(one.node, other.node) for one in voters for other in voters if one is not other]
        for _ in range(_SEARCH_SECONDS_MAX):
            pairs = [pair for pair in pairs if not world.peers.are_connected(pair[0], pair[1])]
            world.run(1.0)
            if not pairs:
                return
        raise world.failure(f"these pairs of hosts did not find each other after a change of addresses: {pairs}")

    def _require_stored_addresses(self) -> None:
        """Check the maps on the disks, from which hosts restart."""
        voters = [process for process in self._present() if not process.is_learner]
        for process in voters:
            stored = process.disk.store.shard_map
            if stored is None or any(HostAddress(each.node, each.endpoint) not in stored.hosts for each in voters):
                raise self._world.failure(f"host {process.node} has not persisted the new addresses")

    def _require_learners(self) -> None:
        world, core = self._world, self._client.core
        expected = {learner.node for learner in world.learners()}
        for _ in range(_POLLS_MAX):
            for endpoint in core.voters:
                self._call(partial(core.call_host, endpoint, MapRequest))
            if {learner.host for learner in core.learners} == expected:
                return
            world.run(0.5)
        raise world.failure(f"an open client lists {len(core.learners)} of {len(expected)} learners")

    def _require_reads(self, when: str) -> None:
        policies: dict[str, Freshness] = {
            "linearizable": Consistency.LINEARIZABLE,
            "stale": Consistency.STALE,
            "bounded": Demand(1_000_000),
        }
        for name, policy in policies.items():
            for key in HOT_KEYS:
                self._require(f"a {name} read {when}", partial(self._client.core.read, key, policy))

    def _require(self, what: str, begin: Callable[[int], Call]) -> None:
        error = self._call(begin).error
        if error is not None:
            raise self._world.failure(f"{what} failed in an open client: {error}")

    def _call(self, begin: Callable[[int], Call]) -> Call:
        call = begin(self._client.clock.now_us() + _TIMEOUT_US)
        self._client.pump()
        while not call.done:
            self._world.run(0.01)
        return call


def _store_own_address(process: Process) -> None:
    """Update a stopped host's entry in its own map, as ``server.startup.boot`` does from the command line."""
    known, own = process.disk.store.shard_map, HostAddress(process.node, process.endpoint)
    assert known is not None, "a voter host must have a shard map"
    hosts = tuple([own if each.host == own.host else each for each in known.hosts])
    process.disk.store.shard_map = attrs.evolve(known, hosts=hosts)
