"""Short-lived programs, which make the calls that no other workload does, and close their routers in the middle.

They run in every world with a rare mode, one program at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import attrs

from shardraft.errors import ShardraftError
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT, PUT_EXPIRING, with_ttl
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.shards.shard_map import ShardMap
from shardraft.sim.checks.deadlines import GRACE_US
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import LOW_LIMITS, vary_router
from shardraft.sim.workloads.checked_reads import CheckedRead
from shardraft.sim.workloads.transactions import SimTransaction, scan_into
from shardraft.sim.world import World
from shardraft.types import ShardId
from shardraft_router.core.calls import HostCall
from shardraft_router.core.locks.claims import Phase
from shardraft_router.core.locks.renewals import KeyRenewal
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.runs import TransactionRun

_PREFIX: Final = b"program/"
_KEYS: Final = tuple([_PREFIX + b"%d" % number for number in range(6)])
_PAIR_PREFIX: Final = b"program-pair/"
_PAIR: Final = (_PAIR_PREFIX + b"0", _PAIR_PREFIX + b"1")
_LARGE_BYTES: Final = 1_100
_COUNTER: Final = b"program-counter"
_LOCK: Final = b"{program}"
_VALUE_BYTES: Final = (0, 0, _LARGE_BYTES)
"""Two of the large values make a request or a reply count against its connection's window.

They also exceed a page in the mode "low limits".
"""
_TASKS: Final = 3
_LIFE_US: Final = (50_000, 5_000_000)
_THINK_US_MAX: Final = 500_000
_TIMEOUTS_US: Final = (5_000, 300_000, 3_000_000, 3_000_000)
_CLOSING_US_MAX: Final = 20_000
_TTL_MS: Final = 600
_LOST_REPLIES_US: Final = 25_000
"""Far below the shortest silence timeout, so that the router drops no host."""
_SPLIT_BATCHES: Final = 4
"""The batches that each of a program's tasks writes when a split is requested, and again when it is committed."""


class Programs:
    """Starts one program after another, and checks their results."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"programs {world.options.seed}")
        self._total_min = 0
        self._total_max = 0
        self._client: SimClient | None = None
        """The router of the program that runs now."""
        if world.splitter is not None:
            world.splitter.on_request = self._split_requested
            world.split_listeners.append(self._was_split)

    def start(self) -> None:
        world, random = self._world, self._random
        if not world.workload.running:
            return
        limits = attrs.evolve(
            vary_router(random, world.config),
            rho_ppm=max(1, world.config.raft.rho_ppm),
            cancelled_calls_max=1,
            read_keys_max=random.choice((2, 4096)),
            page_entries_max=random.choice((1, 1024)),
        )
        client = self._client = world.add_client(limits)
        for _ in range(_TASKS):
            client.core.tasks.spawn(self._work(client))
        client.pump()
        world.agenda.after(random.randrange(*_LIFE_US), self._leave_lock_queues, client)

    def _work(self, client: SimClient) -> Steps:
        operations = [self._put_many, self._put_many, self._put_atomic, self._read_many, self._read_many]
        operations += [self._add, self._lock, self._register]
        rarer = [self._put_and_end_sessions]
        if LOW_LIMITS in self._world.modes:
            rarer.append(self._read_pair)
        while self._world.workload.running:
            yield from self._random.choice([*operations, *rarer])(client, self._random.choice(_TIMEOUTS_US))
            yield client.core.tasks.sleep(self._random.randrange(1, _THINK_US_MAX))
            if self._random.random() < 0.1:
                client.core.suspect_connections(client.clock.now_us())

    # Closing, as a real driver does.

    def _leave_lock_queues(self, client: SimClient) -> None:
        for claim in list(client.core.locks.claims):
            claim.stop_waiting()
            if not claim.is_acquired and not claim.is_in(Phase.DELETING):
                raise SimulationFailure(f"lock {_LOCK!r}: a claim of a closing router still waits")
        client.pump()
        self._world.agenda.after(self._random.randrange(_CLOSING_US_MAX), self._end_sessions, client)

    def _end_sessions(self, client: SimClient) -> None:
        client.core.pause_writes()
        sessions = client.core.close_sessions(client.clock.now_us(), despite_writes=True, is_closing=True)
        client.pump()
        self._world.agenda.after(self._random.randrange(_CLOSING_US_MAX), self._close, client, sessions)

    def _close(self, client: SimClient, sessions: list[list[HostCall]]) -> None:
        for calls in sessions:
            client.core.follow_redirect(calls)
        client.pump()
        client.core.close()
        for call in client.deadlines.unfinished():
            raise SimulationFailure(f"a call ({type(call).__name__}) has outlived its router")
        client.kill()
        self._client = None
        self.start()

    # Atomic batches that a split spreads over two shards.

    def _split_requested(self, boundary: bytes) -> None:
        world, client = self._world, self._client
        self._write_across(boundary)
        if client is not None and self._random.random() < 0.7:
            # The router then retries under the new map, although the parent may have applied the batches.
            world.network.swallow_streams([(process.node, client.node) for process in world.voters()])
            world.agenda.after(_LOST_REPLIES_US, self._reset_connections, client)

    def _was_split(self, parent: ShardId, child: ShardId) -> None:
        world = self._world
        # Defer this, so that it does not run inside the turn that commits the split.
        world.agenda.after(0, self._write_across, world.shard_map.splits[-1].boundary)

    def _write_across(self, boundary: bytes) -> None:
        """Write batches with a key on each side of ``boundary``. The router's map has both keys in one shard."""
        client, shard_map = self._client, self._world.shard_map
        if client is None or not self._world.workload.running:
            return
        start = max([each.key_range.start for each in shard_map.shards if each.key_range.start < boundary])
        sides = (KeyRange(start, boundary), KeyRange(boundary, shard_map.shard_of(boundary).key_range.end))
        keys = [_key_in(shard_map, side) for side in sides]
        for _ in range(_TASKS):
            client.core.tasks.spawn(self._write_batches(client, keys))
        client.pump()

    def _write_batches(self, client: SimClient, keys: list[bytes]) -> Steps:
        for _ in range(_SPLIT_BATCHES):
            yield from self._write_atomic(client, keys, 0, self._random.choice(_TIMEOUTS_US))

    def _reset_connections(self, client: SimClient) -> None:
        """Make the router lose its requests in flight, so that it does not know whether they were applied."""
        for endpoint in client.connections():
            client.reset_connection(endpoint)

    # The operations.

    def _write_atomic(self, client: SimClient, keys: Sequence[bytes], size: int, timeout_us: int) -> Steps:
        workload = self._world.workload
        values = [workload.new_value(size) for _ in keys]
        writes = [(PUT, key, value, ANY_REVISION) for key, value in zip(keys, values, strict=True)]
        call = client.core.write_atomic(writes, client.clock.now_us() + timeout_us)
        yield call
        if call.error is None:
            for key, value, revision in zip(keys, values, call.revisions, strict=True):
                self._world.result_checks.check_write_result(key, revision, value)
        elif call.error.applied == "no":
            workload.refused_values.update(values)

    def _put_and_end_sessions(self, client: SimClient, timeout_us: int) -> Steps:
        """End the sessions under a write, as an exit handler does. The router stays usable, and the write must end."""
        core = client.core
        core.tasks.spawn(self._put_many(client, timeout_us))
        yield core.tasks.sleep(self._random.randrange(1, 2_000))
        for calls in core.close_sessions(client.clock.now_us(), despite_writes=True):
            for call in calls:
                client.track(call)
        if self._random.random() < 0.3:
            self._world.agenda.after(0, self._reset_connections, client)

    def _read_pair(self, client: SimClient, timeout_us: int) -> Steps:
        """Scan two keys in a read-only transaction, and check that one batch has written both values."""
        rows: list[tuple[bytes, bytes]] = []
        transaction = SimTransaction(client, timeout_us)
        yield from transaction.perform(partial(self._scan_pair, client, rows))
        numbers = [int(value.partition(b"-")[0]) for _, value in rows]
        # The values of one batch have consecutive numbers.
        if transaction.error is None and numbers and numbers != [numbers[0], numbers[0] + 1]:
            raise SimulationFailure(f"a read-only transaction returned a state that never existed: {numbers}")

    def _scan_pair(self, client: SimClient, rows: list[tuple[bytes, bytes]], run: TransactionRun) -> Steps:
        """The first attempt overwrites what it has read, so that the router fetches a snapshot for the next."""
        rows.clear()
        yield from scan_into(rows, run, prefix_range(_PAIR_PREFIX))
        if run.attempts == 1:
            yield from self._write_atomic(client, _PAIR, _LARGE_BYTES, max(1, run.deadline_us - client.clock.now_us()))

    def _put_many(self, client: SimClient, timeout_us: int) -> Steps:
        workload, size = self._world.workload, self._random.choice(_VALUE_BYTES)
        keys = self._random.sample(_KEYS, 4)
        values = [workload.new_value(size) for _ in keys]
        call = client.core.put_many(keys, values, client.clock.now_us() + timeout_us)
        yield call
        for key, value, outcome in zip(keys, values, call.outcomes, strict=True):
            if isinstance(outcome, int):
                self._world.result_checks.check_write_result(key, outcome, value)
            elif outcome is None or outcome.applied == "no":
                workload.refused_values.add(value)

    def _put_atomic(self, client: SimClient, timeout_us: int) -> Steps:
        yield from self._write_atomic(client, self._random.sample(_KEYS, 2), 0, timeout_us)

    def _read_many(self, client: SimClient, timeout_us: int) -> Steps:
        shard_map = client.core.shard_map
        if shard_map is None:
            return
        read = CheckedRead(self._world, client, shard_map, timeout_us)
        with suppress(ShardraftError):
            yield from read.get_many(_KEYS) if self._random.random() < 0.5 else read.scan(prefix_range(_PREFIX))

    def _add(self, client: SimClient, timeout_us: int) -> Steps:
        """Add twice, and cancel the first addition, which may share a write with the second."""
        core, floor, deadline_us = client.core, self._total_min, client.clock.now_us() + timeout_us
        cancelled, call = [client.track(core.additions.add(_COUNTER, 1, 0, deadline_us)) for _ in range(2)]
        self._total_max += 2
        yield core.tasks.sleep(self._random.randrange(1, 5_000))
        self._total_max -= int(core.cancel(cancelled) == "no")
        yield call
        if call.error is not None:
            self._total_max -= int(call.error.applied == "no")
        elif floor < call.total <= self._total_max:
            self._total_min = max(self._total_min, call.total)
        else:
            raise SimulationFailure(f"an addition returned {call.total}, not {floor + 1} to {self._total_max}")

    def _lock(self, client: SimClient, timeout_us: int) -> Steps:
        """Take a lock, and require that its queue names the holder. Sometimes break it before the release."""
        core, clock = client.core, client.clock
        changed = core.tasks.sleep(timeout_us)
        claim = core.locks.claim(_LOCK, b"", _TTL_MS, timeout_us, changed.deadline_us, lambda: core.tasks.wake(changed))
        yield changed
        if claim.is_acquired:
            queue = core.locks.queue(_LOCK, clock.now_us() + timeout_us, self._random.choice((0, claim.fencing)), True)
            yield queue
            first = [each.fencing for each in queue.contenders[:1]]
            if queue.error is None and claim.holds(clock.now_us()) and first != [claim.fencing]:
                raise SimulationFailure(f"lock {_LOCK!r}: {claim.fencing} holds it, but its queue begins with {first}")
            if self._random.random() < 0.3:
                yield core.write(DELETE, claim.key, b"", ANY_REVISION, clock.now_us() + timeout_us)
        claim.release()

    def _register(self, client: SimClient, timeout_us: int) -> Steps:
        """Keep a key alive, which may be updated or deleted meanwhile. The renewal must end once it is stopped."""
        core, sent_us = client.core, client.clock.now_us()
        key = b"program-service-%d" % self._random.getrandbits(48)
        put = core.write(PUT_EXPIRING, key, with_ttl(_TTL_MS, key), ANY_REVISION, sent_us + timeout_us)
        yield put
        if put.error is not None:
            return
        renewal = KeyRenewal(core.locks, key, key, _TTL_MS, put, sent_us, lambda _: None)
        if self._random.random() < 0.5:
            yield from _update(client, renewal, self._random.choice((1_000, timeout_us)))
        if self._random.random() < 0.5:
            yield core.write(DELETE, key, b"", ANY_REVISION, client.clock.now_us() + timeout_us)
        yield core.tasks.sleep(self._random.randrange(1, 1000 * _TTL_MS))
        renewal.stop()
        core.tasks.spawn(_require_end(client, renewal))


def _key_in(shard_map: ShardMap, slots: KeyRange) -> bytes:
    # The compiled build turns a generator expression into a list, so an endless one would exhaust the memory.
    number = 0
    while not slots.holds(shard_map.routing_key(key := b"program-split-%d" % number)):
        number += 1
    return key


def _update(client: SimClient, renewal: KeyRenewal, timeout_us: int) -> Steps:
    value, sent_us = b"updated", client.clock.now_us()
    renewal.begin_put()
    put = client.core.write(PUT_EXPIRING, renewal.key, with_ttl(_TTL_MS, value), renewal.revision, sent_us + timeout_us)
    yield put
    if put.error is None:
        renewal.put_succeeded(value, put.revision, sent_us)
    else:
        renewal.put_failed(value, put.error.applied)


def _require_end(client: SimClient, renewal: KeyRenewal) -> Steps:
    # A stopped renewal makes at most four more calls, each with the TTL as its timeout.
    yield client.core.tasks.sleep(4_000 * _TTL_MS + GRACE_US)
    if not renewal.is_finished:
        raise SimulationFailure(f"the renewal of {renewal.key!r} does not end")
