"""Clients that keep locking, watching and reading while ``sim.scenarios.disaster`` loses and recovers a majority.

A recovery may drop acknowledged writes, so these clients cannot be checked against the committed history. They are
checked against the guarantees in docs/operate/backup.md, "What programs notice".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from random import Random
from typing import Final

import attrs

from shardraft.errors import Compacted, InvalidArgument
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.world import World
from shardraft.types import Revision, ShardId
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand, decode_token
from shardraft_router.core.locks.claims import Claim
from shardraft_router.core.tasks import Steps
from shardraft_router.core.watches.cohorts import Watcher

KEY_MARKER: Final = b"across-recovery"
"""A substring of every key that the clients in this module write."""
_TIMEOUT_US: Final = 2_000_000
_THINK_US_MAX: Final = 200_000
_LOCK_TTL_MS: Final = 900
"""The TTL of the clients' locks. It is shorter than the outage, so that a lock whose acquisition is lost in the
disaster has expired before the recovery.
"""


@attrs.frozen(slots=True)
class _Write:
    """An acknowledged put."""

    revision: Revision
    token: str
    is_safe: bool
    """Whether the put was sent after the majority was lost, in which case no recovery may drop it."""


def _is_too_old(watcher: Watcher) -> bool:
    """Return whether the watch has failed because it fell behind the logs, and not because of a recovery."""
    return isinstance(watcher.error, Compacted) and "recovered" not in str(watcher.error)


class RecoveryClients:
    """A writer for one key per shard, and the readers, watchers and lock contenders that the options enable."""

    def __init__(self, world: World) -> None:
        self.is_after_loss = False
        self.clients: list[SimClient] = []
        self._world = world
        self._random = Random(f"recovery clients {world.options.seed}")
        self._is_running = True
        self._names: list[str] = []
        self._successes: Counter[str] = Counter()
        self._writes: dict[bytes, list[_Write]] = {}
        self._watches: list[tuple[bytes, Watcher, SimClient]] = []
        self._refused: dict[bytes, None] = {}
        self._holder: tuple[Claim, SimClient] | None = None

    def start(self, keys: list[bytes]) -> None:
        options = self._world.options
        for key in keys:
            self._writes[key] = []
            self._spawn(f"the writer of {key!r}", partial(self._write, key))
            if options.readers:
                self._spawn(f"the reader of {key!r}", partial(self._read, key))
            for follows in (False, True) if options.watchers else ():
                client, check = self._add_client(), partial(self._check_gap, len(self._watches))
                watcher = client.core.watches.open(KeyRange(key, key + b"\0"), check, token=None, follows=follows)
                self._watches.append((key, watcher, client))
        for number in range(2 if options.locks else 0):
            self._spawn(f"lock contender {number}", self._lock)
        for client in self.clients:
            client.pump()

    def _add_client(self) -> SimClient:
        world = self._world
        window = min(512, world.config.limits.session_window_max)
        limits = RouterLimits(session_window_max=window, rho_ppm=max(1, world.config.raft.rho_ppm))
        self.clients.append(world.add_client(limits, endpoints=tuple([each.endpoint for each in world.voters()])))
        return self.clients[-1]

    def _spawn(self, name: str, program: Callable[[SimClient, str], Steps]) -> None:
        client = self._add_client()
        self._names.append(name)
        client.core.tasks.spawn(self._repeat(client, name, program))

    def _repeat(self, client: SimClient, name: str, program: Callable[[SimClient, str], Steps]) -> Steps:
        while self._is_running:
            yield from program(client, name)
            yield client.core.tasks.sleep(self._random.randrange(1, _THINK_US_MAX))
        self._names.remove(name)

    def _write(self, key: bytes, client: SimClient, name: str) -> Steps:
        is_safe, writes = self.is_after_loss, self._writes[key]
        call = client.core.write(PUT, key, b"", ANY_REVISION, client.clock.now_us() + _TIMEOUT_US)
        yield call
        if call.error is None:
            if writes and call.revision <= writes[-1].revision:
                raise SimulationFailure(f"recovery: {name} got revision {call.revision} after {writes[-1].revision}")
            writes.append(_Write(call.revision, client.core.token(Demand(is_causal=True), [key]), is_safe))
            self._successes[name] += 1

    def _read(self, key: bytes, client: SimClient, name: str) -> Steps:
        """Read ``key`` at a random replica, either with the causal token of a random earlier write, or linearizably."""
        random, writes = self._random, self._writes[key]
        if not writes:
            return
        has_token = random.random() < 0.5
        write = random.choice(writes) if has_token else writes[-1]
        policy = decode_token(write.token) if has_token else Demand(0)
        client.core.prefer(random.choice(list(self._world.processes.values())).endpoint)
        call = client.core.read(key, policy, client.clock.now_us() + _TIMEOUT_US)
        yield call
        if isinstance(call.error, InvalidArgument):
            if write.is_safe or not has_token:
                raise SimulationFailure(f"recovery: {name} was refused: {call.error}")
            self._refused[key] = None
        elif call.error is None:
            if call.revisions[0] < write.revision and (has_token or write.is_safe):
                raise SimulationFailure(f"recovery: {name} went back from {write.revision} to {call.revisions[0]}")
            self._successes[name] += 1

    def _lock(self, client: SimClient, name: str) -> Steps:
        give_up_us = client.clock.now_us() + _TIMEOUT_US
        claim = client.core.locks.claim(b"{%s}" % KEY_MARKER, b"", _LOCK_TTL_MS, _TIMEOUT_US, give_up_us, lambda: None)
        while not claim.is_acquired and not claim.is_ended:
            yield client.core.tasks.sleep(20_000)
        if claim.holds(client.clock.now_us()):
            if self._holder is not None:
                former, owner = self._holder
                if former.holds(owner.clock.now_us()):
                    raise SimulationFailure(f"recovery: {former.fencing} and {claim.fencing} both hold the lock")
                if claim.fencing <= former.fencing:
                    raise SimulationFailure(f"recovery: fencing number {claim.fencing} after {former.fencing}")
            self._holder = claim, client
            self._successes[name] += 1
            yield client.core.tasks.sleep(self._random.randrange(1, _THINK_US_MAX))
        claim.release()

    def await_progress(self, wait: Callable[[Callable[[], bool], str], None]) -> None:
        """Wait until every watch has started, and every other client has succeeded a few more times."""
        wait(lambda: all(watcher.is_started for _, watcher, _ in self._watches), "a watch does not start")
        self._successes.clear()
        for name in self._names:
            wait(partial(self._has_progressed, name), f"{name} makes no progress")

    def _has_progressed(self, name: str) -> bool:
        return self._successes[name] >= 3

    def finish(self, wait: Callable[[Callable[[], bool], str], None], recovered: Collection[ShardId]) -> None:
        """Stop the clients and check their results.

        Only ``recovered`` shards may have rejected causal tokens. Plain watches on those shards must have ended with
        ``Compacted``. Another plain watch may end so only if it has fallen behind the logs (``_check_gap``).
        """
        world = self._world
        self._is_running = False
        wait(lambda: not self._names, "a client's call never ends")
        keys = [key for key in self._writes if world.shard_map.locate(key)[0].shard in recovered]
        if any(key not in keys for key in self._refused):
            raise world.failure("recovery: a shard that kept its majority refused a token")
        for key, watcher, _ in self._watches:
            must_end = key in keys and watcher.known is None
            wait(partial(self._is_complete, key, watcher), f"the watcher of {key!r} does not catch up")
            may_end = must_end or (watcher.known is None and _is_too_old(watcher))
            has_ended_rightly = may_end and isinstance(watcher.error, Compacted)
            if not has_ended_rightly and (must_end or watcher.error is not None):
                raise world.failure(f"recovery: the error of the watcher of {key!r} is {watcher.error!r}")
            seen = [change.revision for change in watcher.backlog]
            if seen != sorted(set(seen)) and not (key in keys and watcher.known is not None):
                raise world.failure(f"recovery: the watcher of {key!r} saw changes twice or out of order")

    def _check_gap(self, number: int) -> None:
        """If watch ``number`` has just failed as too old, check that no voter in its reach has its next changes.

        Later this could not be judged, because tiny logs soon move past any position.
        """
        world, (key, watcher, client) = self._world, self._watches[number]
        if not _is_too_old(watcher):
            return
        shard, routing = world.shard_map.locate(key)
        position = watcher.floor.lowest(KeyRange(routing, routing + b"\0"))
        for process in world.voters():
            replica = None if process.host is None else process.host.replicas.get(shard.shard)
            if replica is None or not world.network.reaches_both_ways(client.node, process.node):
                continue
            if replica.history.first_revision() <= position <= replica.machine.revision:
                raise SimulationFailure(
                    f"recovery: the watch of {key!r} failed as compacted, "
                    f"but host {process.node} has the changes after revision {position}"
                )

    def _is_complete(self, key: bytes, watcher: Watcher) -> bool:
        last = self._writes[key][-1].revision
        return watcher.is_ended or any(change.revision >= last for change in watcher.backlog)
