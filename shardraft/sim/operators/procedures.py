"""Runs the procedures of ``shardraft.admin`` in a simulated world, through a real router core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from shardraft.admin.procedure import Effect, GetDeadline, GetFoundingId, GetMap, Procedure, Receive, Send, Sleep
from shardraft.errors import ShardraftError
from shardraft.sim.client import SimClient
from shardraft.sim.world import World
from shardraft.types import NEVER_US
from shardraft_router.core import Call, HostCall, RouterLimits
from shardraft_router.core.tasks import Steps

_TIMEOUT_US: Final = 10_000_000
_REPLY_US_MAX: Final = 60_000_000
_STEP_US: Final = 2_000


def run_as_task(client: SimClient, procedure: Procedure[object]) -> Steps:
    """Run a procedure as a task of ``client``, concurrently with the other clients. Raises the procedure's error."""
    core, clock = client.core, client.clock
    calls: dict[Send, HostCall] = {}
    effect = _resume(procedure, None, None)
    while effect is not None:
        value: object = None
        error: ShardraftError | None = None
        if isinstance(effect, Send):
            core.pin(effect.endpoint)
            calls[effect] = _send(client, effect)
        elif isinstance(effect, Receive):
            awaited = [calls.pop(send) for send in effect.sent]
            yield from awaited
            value = [each.error or each.reply for each in awaited]
        elif isinstance(effect, Sleep):
            if effect.duration_us:
                yield core.tasks.sleep(effect.duration_us)
            value = clock.now_us()
        elif isinstance(effect, GetMap):
            known = core.await_map(effect.deadline_us)
            yield known
            value, error = core.shard_map, known.error
        elif isinstance(effect, GetFoundingId):
            value = core.founding_id
        else:
            value = clock.now_us() + _TIMEOUT_US if isinstance(effect, GetDeadline) else effect.function()
        effect = _resume(procedure, value, error)


def _resume(procedure: Procedure[object], value: object, error: ShardraftError | None) -> Effect | None:
    try:
        return procedure.send(value) if error is None else procedure.throw(error)
    except StopIteration:
        return None


def _send(client: SimClient, effect: Send) -> HostCall:
    call = client.track(client.core.call_host(effect.endpoint, effect.with_id, effect.deadline_us, effect.changes))
    call.timeout_us = _TIMEOUT_US if effect.deadline_us == NEVER_US else 0
    return call


class SimAdmin:
    """An operator's client. Simulated time passes while a procedure waits."""

    def __init__(self, world: World, endpoints: Sequence[str]) -> None:
        self._world = world
        self._client = world.add_client(RouterLimits(), lambda call: None, tuple(endpoints))
        self._calls: dict[Send, HostCall] = {}
        for endpoint in endpoints:
            self._client.core.pin(endpoint)

    def run(self, procedure: Procedure[Any]) -> Any:
        """Return the procedure's result, or raise its error."""
        try:
            effect = procedure.send(None)
            while True:
                try:
                    value = self._perform(effect)
                except (ShardraftError, OSError) as error:
                    effect = procedure.throw(error)
                else:
                    effect = procedure.send(value)
        except StopIteration as stop:
            return stop.value

    def _perform(self, effect: Effect) -> object:
        core, clock = self._client.core, self._client.clock
        if isinstance(effect, Send):
            self._calls[effect] = _send(self._client, effect)
            return None
        if isinstance(effect, Receive):
            calls = [self._calls.pop(send) for send in effect.sent]
            self._wait(calls)
            return [each.reply if each.error is None else each.error for each in calls]
        if isinstance(effect, Sleep):
            self._world.run_until(self._world.agenda.now_us + effect.duration_us)
            return clock.now_us()
        if isinstance(effect, GetDeadline):
            return clock.now_us() + _TIMEOUT_US
        if isinstance(effect, GetMap):
            awaited = core.await_map(effect.deadline_us)
            self._wait([awaited])
            if awaited.error is not None:
                raise awaited.error
            return core.shard_map
        return core.founding_id if isinstance(effect, GetFoundingId) else effect.function()

    def _wait(self, calls: Sequence[Call]) -> None:
        world = self._world
        deadline_us = world.agenda.now_us + _REPLY_US_MAX
        self._client.pump()
        while not all(call.done for call in calls):
            if world.agenda.now_us >= deadline_us:
                raise world.failure("a running host never replies to the operator")
            world.run_until(world.agenda.now_us + _STEP_US)
