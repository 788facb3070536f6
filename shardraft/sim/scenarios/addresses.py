"""``--addresses``: a long-lived client must keep up with a cluster whose processes and addresses change.

A learner starts late. With the planner, a new host takes over the address of a lost host (``faults.hosts``). At the end
the entire cluster moves to new addresses. The client can then reach it only through a service name, which is the only
endpoint that the client was configured with.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import attrs

from shardraft.requests import Consistency, MapRequest
from shardraft.shards.shard_map import HostAddress
from shardraft.sim.process import Process
from shardraft.sim.workloads.keys import HOT_KEYS
from shardraft.sim.world import World
from shardraft_router.core import Call, RouterLimits
from shardraft_router.core.freshness import Demand, Freshness

_SERVICE: Final = "service:7000"
_TIMEOUT_US: Final = 20_000_000
_POLLS_MAX: Final = 20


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
        self._move_cluster()
        self._require_reads("after the cluster moved")

    def _present(self) -> list[Process]:
        return [process for process in self._world.processes.values() if process.node not in self._world.absent]

    def _point_service(self) -> None:
        self._world.reassigned[_SERVICE] = self._random.choice([one for one in self._present() if not one.is_learner])

    def _start_late(self, learner: Process) -> None:
        self._world.count("late learner")
        self._world.absent.discard(learner.node)
        self._world.start_process(learner.node)

    def _move_cluster(self) -> None:
        """Restart all processes at new addresses, as an operator does with new ``--peer`` and ``--parent`` lists."""
        world, present = self._world, self._present()
        world.count("cluster moved")
        moved = {process.endpoint: f"moved{process.node}:7000" for process in present}
        world.vacated.update(moved)
        for process in present:
            world.crash(process.node)
            process.endpoint = moved[process.endpoint]
            process.parents = tuple([moved.get(parent, parent) for parent in process.parents])
            world.reassigned[process.endpoint] = process
        for process in present:
            known = process.disk.store.shard_map
            if known is not None and not process.is_learner:
                hosts = tuple([HostAddress(each.host, world.processes[each.host].endpoint) for each in known.hosts])
                process.disk.store.shard_map = attrs.evolve(known, hosts=hosts)
            world.start_process(process.node)
        self._point_service()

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
