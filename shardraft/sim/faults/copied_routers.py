"""An idle router is copied, as by a platform that resumes one memory snapshot several times.

A compiled core cannot be duplicated, but it is deterministic. So the copies are cores that get the same inputs as the
original until the memory snapshot.
"""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.sim.client import SimClient
from shardraft.sim.world import World
from shardraft_router.core import Call, RouterCore, RouterLimits, WriteCall
from shardraft_router.core.batches import SESSION_BYTES
from shardraft_router.core.routing.links import PAUSE_US

_COPIES: Final = 2
_PUTS: Final = 3
"""The number of puts of each copy after the memory snapshot."""
_KEY: Final = b"copied-router"
_TIMEOUT_US: Final = 5_000_000


class CopiedRouter:
    """A new router makes one call and is copied. Each put that it or a copy then completes must be committed."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random
        self._original = world.add_client(RouterLimits(), self._completed)
        self._puts: dict[Call, tuple[SimClient, int]] = {}
        """For each put in flight after the memory snapshot, its client and the number of puts that remain."""

    def start(self) -> None:
        original, random = self._original, self._random
        session, seed, has_written = random.randbytes(SESSION_BYTES), random.getrandbits(64), random.random() < 0.7
        limits, codec, endpoints = original.core.limits, self._world.codec, original.core.seeds
        cores = [
            RouterCore(session=session, random=Random(seed), limits=limits, codec=codec, endpoints=endpoints)
            for _ in range(1 + _COPIES)
        ]
        deadline_us = original.clock.now_us() + _TIMEOUT_US
        for core in cores:
            if has_written:
                core.write(PUT, _KEY, b"copied-%d" % original.node, ANY_REVISION, deadline_us)
            else:
                core.await_map(deadline_us)
        original.drive(cores)
        original.pump()

    def _completed(self, call: Call) -> None:
        if call not in self._puts:
            self._world.agenda.after(self._random.randrange(1, 300_000), self._take_memory_snapshot)
            return
        assert isinstance(call, WriteCall)
        client, remaining = self._puts.pop(call)
        if call.error is None:
            self._world.result_checks.check_write_result(_KEY, call.revision, call.value)
        self._world.agenda.after(self._random.randrange(1, 300_000), self._put, client, remaining)

    def _take_memory_snapshot(self) -> None:
        original = self._original
        for core in original.cores[1:]:
            sign = self._random.choice(("reset", "wall clock", "pause"))
            delay_us = self._random.randrange(1, 500_000) + (PAUSE_US * 5 // 4 if sign == "pause" else 0)
            self._world.agenda.after(delay_us, self._resume, core, original.connections(), sign)
        original.drive([original.core])
        # After one put, the shard still has the result that a copy would get in the same session.
        self._put(original, self._random.choice((0, 1, 1, _PUTS)))

    def _resume(self, core: RouterCore, connections: dict[str, bool], sign: str) -> None:
        if not self._world.workload.running:
            return
        copy = self._world.add_client(core.limits, self._completed)
        self._world.record(f"client {copy.node} resumes as a copy of {self._original.node}; its sign: {sign}")
        core.sessions.entropy = Random(self._random.getrandbits(64)).randbytes
        copy.clock = copy.deadlines.clock = self._original.clock
        copy.drive([core])
        if sign == "wall clock":
            core.suspect_connections(copy.clock.now_us())
        copy.inherit_connections(connections, sign == "reset")
        self._put(copy, _PUTS)

    def _put(self, client: SimClient, remaining: int) -> None:
        if not remaining or not self._world.workload.running:
            client.kill()
            return
        value, deadline_us = b"copied-%d-%d" % (client.node, remaining), client.clock.now_us() + _TIMEOUT_US
        call = client.track(client.core.write(PUT, _KEY, value, ANY_REVISION, deadline_us))
        self._puts[call] = client, remaining - 1
        client.pump()
