"""Clients that start calls at a fixed rate, whether or not the earlier calls have finished."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import Consistency
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.client import SimClient
from shardraft.sim.workloads.transactions import SimTransaction
from shardraft.sim.world import World
from shardraft_router.core import RouterLimits
from shardraft_router.core.scans.cursors import ScanCursor
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.scans.plans import plan_count, plan_scan
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.runs import TransactionRun

PREFIX: Final = b"flood/"
KEYS: Final = 200
CALLS: Final = ("get", "put", "list", "count", "lock", "transaction")
_LISTED_KEYS: Final = 10
_LOCK_TTL_MS: Final = 10_000


def flood_key(number: int) -> bytes:
    return PREFIX + b"%03d" % number


class Flood:
    """``routers`` clients that make ``calls``. Each put that they complete must be committed."""

    def __init__(self, world: World, random: Random, routers: int, calls: Sequence[str], timeout_us: int) -> None:
        self.clients = [world.add_client(RouterLimits(), lambda call: None) for _ in range(routers)]
        self.timeout_us = timeout_us
        self.in_time = 0
        """The calls that succeeded within their timeout."""
        self.failed = 0
        """The calls that failed, or succeeded too late."""
        self.running = 0
        self._world = world
        self._random = random
        self._calls = calls
        self._serial = 0

    def offer(self, per_second: float, goes_on: Callable[[], bool]) -> None:
        """Start calls at random times, at a mean rate of ``per_second``, for as long as ``goes_on`` returns True."""
        if goes_on():
            self._start(lambda: None)
            self._world.agenda.after(int(1e6 * self._random.expovariate(per_second)), self.offer, per_second, goes_on)

    def repeat(self, goes_on: Callable[[], bool]) -> None:
        """Make one call after another, for as long as ``goes_on`` returns True."""
        if goes_on():
            self._start(lambda: self._world.agenda.after(1, self.repeat, goes_on))

    def _start(self, on_end: Callable[[], object]) -> None:
        client = self._random.choice(self.clients)
        self.running += 1
        client.core.tasks.spawn(self._call(client, self._random.choice(self._calls), on_end))
        client.pump()

    def _call(self, client: SimClient, name: str, on_end: Callable[[], object]) -> Steps:
        deadline_us = client.clock.now_us() + self.timeout_us
        try:
            known = client.core.await_map(deadline_us)
            yield known
            _check(known.error)
            yield from self._steps(client, name, deadline_us)
            is_in_time = client.clock.now_us() <= deadline_us
        except ShardraftError:
            is_in_time = False
        self.in_time += int(is_in_time)
        self.failed += int(not is_in_time)
        self.running -= 1
        on_end()

    def _steps(self, client: SimClient, name: str, deadline_us: int) -> Steps:
        core, keys = client.core, [flood_key(number) for number in self._random.sample(range(KEYS), 2)]
        shard_map, wanted = core.shard_map, prefix_range(PREFIX)
        assert shard_map is not None
        self._serial += 1
        value = b"flood-%d-%d" % (client.node, self._serial)
        if name == "get":
            read = core.read_many(keys[:1], Consistency.LINEARIZABLE, deadline_us)
            yield read
            _check(read.error)
        elif name == "put":
            put = core.write(PUT, keys[0], value, ANY_REVISION, deadline_us)
            yield put
            _check(put.error)
            self._world.result_checks.check_write_result(keys[0], put.revision, value)
        elif name == "list":
            options = ScanOptions(Consistency.LINEARIZABLE, _LISTED_KEYS, allows_one_voter=True)
            yield from _read_all(plan_scan(core, shard_map, wanted, options), deadline_us)
        elif name == "count":
            yield from _read_all(plan_count(core, shard_map, wanted, Consistency.LINEARIZABLE), deadline_us)
        elif name == "lock":
            yield from self._lock(client, value, deadline_us)
        else:
            yield from self._transact(client, keys, value)

    def _lock(self, client: SimClient, name: bytes, deadline_us: int) -> Steps:
        tasks = client.core.tasks
        changed = [tasks.timer(deadline_us)]
        claim = client.core.locks.claim(
            name, b"", _LOCK_TTL_MS, self.timeout_us, deadline_us, lambda: tasks.wake(changed[0])
        )
        yield changed[0]
        claim.release()
        _check(None if claim.is_acquired else claim.error or ShardraftError("the lock was not acquired in time"))
        changed[0] = tasks.timer(deadline_us + 1)
        yield changed[0]

    def _transact(self, client: SimClient, keys: list[bytes], value: bytes) -> Steps:
        def function(run: TransactionRun) -> Steps:
            yield from run.read(run.workspace, keys)
            for key in keys:
                run.workspace.put(key, value + key, 0)

        transaction = SimTransaction(client, self.timeout_us)
        yield from transaction.perform(function)
        _check(transaction.error)


def _read_all(cursor: ScanCursor, deadline_us: int) -> Steps:
    while not cursor.finished:
        call = cursor.step(deadline_us)
        if call is None:
            cursor.take_rows()
        else:
            yield call


def _check(error: ShardraftError | None) -> None:
    if error is not None:
        raise error
