"""Learners in distant regions (``--regions``), and learners that join under load (``--late-learners``)."""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.requests import Consistency
from shardraft.shards.parts import learner_id
from shardraft.sim.client import SimClient
from shardraft.sim.process import Process
from shardraft.sim.workloads.keys import COLD_KEYS, HOT_KEYS
from shardraft.sim.world import World
from shardraft_router.core import Call, ReadCall, RouterLimits

_READ_INTERVAL_US: Final = 20_000
_TIMEOUT_US: Final = 2_000_000


def place_learners(world: World) -> None:
    """Deal the learners out to the distant regions. Voters and clients stay in region 0."""
    if regions := world.options.regions:
        for number, learner in enumerate(world.learners()):
            world.network.regions[learner.node] = 1 + number % regions
            # The parts of a learner share a machine.
            world.network.regions[learner.node] = world.network.regions[learner_id(learner.node, learner.parts)]


class ReadTree:
    """Runs a client with stale reads in each distant region, and one at each learner that joins.

    Create the object before the world starts. The world's invariants check what a new replica answers.
    """

    def __init__(self, world: World) -> None:
        self._world, options = world, world.options
        self._random = Random(f"read tree {options.seed}")
        self._end_us = int(options.seconds * 1e6)
        self._keys: dict[Call, bytes] = {}
        place_learners(world)
        for region in range(1, options.regions + 1):
            world.agenda.after(0, self._add_reader, region, None)
        # The last learners are the deepest, so no learner that starts on time lacks its parents.
        for learner in world.learners()[::-1][: options.late_learners]:
            if learner.node not in world.absent:
                world.absent.add(learner.node)
                world.agenda.after(int(self._random.random() * self._end_us), self._join, learner)

    def _join(self, learner: Process) -> None:
        world = self._world
        world.count("late learner")
        world.absent.discard(learner.node)
        world.start_process(learner.node)
        self._add_reader(world.network.regions.get(learner.node, 0), learner.endpoint)

    def _add_reader(self, region: int, preferred: str | None) -> None:
        client = self._world.add_client(RouterLimits(), self._completed)
        if region:
            self._world.network.regions[client.node] = region
        client.core.prefer(preferred)
        self._read(client)

    def _read(self, client: SimClient) -> None:
        if self._world.agenda.now_us < self._end_us:
            key = self._random.choice((*HOT_KEYS, *COLD_KEYS))
            call = client.core.read(key, Consistency.STALE, client.clock.now_us() + _TIMEOUT_US)
            self._keys[client.track(call)] = key
            client.pump()
            self._world.agenda.after(_READ_INTERVAL_US, self._read, client)

    def _completed(self, call: Call) -> None:
        key = self._keys.pop(call)
        # A disaster after the end rewrites the history that results are checked against.
        if isinstance(call, ReadCall) and call.error is None and self._world.agenda.now_us < self._end_us:
            self._world.result_checks.check_read_result(key, call.revisions[0], call.values[0], call.applied_index)
