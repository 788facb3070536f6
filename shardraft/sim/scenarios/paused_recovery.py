"""``--disaster --splits``: ``recover`` is suspended at any step, while survivors restart and healthy shards split."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, TypeVar

from shardraft.admin.operations import ATTEMPT_MS, request_leader
from shardraft.admin.procedure import Procedure, Send
from shardraft.errors import ShardraftError
from shardraft.requests import ChangeMembersRequest
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.splits import REGISTER_SHARD
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.operators.splits import Splitter
from shardraft.sim.world import World
from shardraft.types import NO_HOST, HostId

_Result = TypeVar("_Result")

_PAUSE_CHANCE: Final = 0.04
"""The probability of a pause before a request."""
_PUSH_PAUSE_CHANCE: Final = 0.5
"""The probability of a pause before a request that publishes new ranges, where a split does the most harm."""


class RecoveryPauses:
    """Suspends the operator's ``recover``. Has its own generator, so that runs without splits are not affected."""

    def __init__(self, world: World, splitter: Splitter, survivors: Sequence[HostId]) -> None:
        self._world = world
        self._splitter = splitter
        self._survivors = survivors
        self._random = Random(world.options.seed ^ 0x9A05)

    def spare_register(self, lost: Sequence[HostId]) -> None:
        """In most runs, remove the register shard from the hosts that will be lost, so that splits can go on."""
        if self._random.random() < 0.3:
            return
        admin = SimAdmin(self._world, [self._world.processes[host].endpoint for host in self._survivors])
        for host in lost:
            request = ChangeMembersRequest(1, REGISTER_SHARD, ATTEMPT_MS, NO_HOST, host)
            with suppress(ShardraftError):  # The register shard is then lost like the others.
                admin.run(request_leader(REGISTER_SHARD, request))

    def paused(self, procedure: Procedure[_Result]) -> Procedure[_Result]:
        """Run ``procedure`` with random pauses before its requests."""
        value: Any = None
        while True:
            try:
                effect = procedure.send(value)
            except StopIteration as stop:
                result: _Result = stop.value
                return result
            if isinstance(effect, Send) and self._random.random() < self._chance(effect):
                self._pause()
            value = yield effect

    def _chance(self, send: Send) -> float:
        request = send.request
        is_new = isinstance(request, PushMapRequest) and request.shard_map.epoch > self._world.shard_map.epoch
        return _PUSH_PAUSE_CHANCE if is_new else _PAUSE_CHANCE

    def _pause(self) -> None:
        """Restart survivors, which forget the hold on splits, and try to split the register shard."""
        world, random = self._world, self._random
        world.count("recovery paused")
        for host in self._survivors:
            if world.processes[host].is_up and random.random() < 0.8:
                world.crash(host)
                world.start_process(host)
        world.run(3.0)
        self._splitter.split(REGISTER_SHARD)
        # A short wait resumes the recovery while the split is in progress.
        world.run(random.choice((0.02, 0.1, 0.3, 2.0, 2.0)))
