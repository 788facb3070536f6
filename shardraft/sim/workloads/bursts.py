"""The base of the workloads that read several keys beside short bursts of writes to the same keys.

A read goes wrong only if several writes fall between two of its rounds. So the writers do not wait for each other,
and the readers' requests take much longer than a transaction, and a different time to each host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final

from shardraft.kv.commands import ANY_REVISION, DELETE, PUT, PUT_EXPIRING, with_ttl
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import LinkQuality
from shardraft.sim.workloads.transactions import SimTransaction, scan_into
from shardraft.sim.world import World
from shardraft.types import Revision
from shardraft_router.core import RouterLimits
from shardraft_router.core.scans.cursors import Row
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.runs import TransactionRun
from shardraft_router.core.transactions.workspace import Operation

_WRITERS: Final = 3
_READERS: Final = 3
_PAUSE_US: Final = (100_000, 900_000)
BURST_US: Final = 150_000
_JITTERS_US: Final = (2_000, 20_000, 60_000)
_LARGE_BYTES: Final = 4_096
"""A value of this size fills a small pin. Below ``LEVEL_CUTS``, round 2 omits it if a later change replaces it."""
_TTL_MS: Final = 20
_TIMEOUTS_US: Final = (50_000, 1_000_000, 3_000_000)
_HEALED_TIMEOUT_US: Final = 10_000_000


class BurstWorkload:
    """Runs bursts until the world is healed, and then one more. A subclass provides ``_read``."""

    def __init__(self, world: World, name: str, prefix: bytes, counted: tuple[str, ...]) -> None:
        self.counts = dict.fromkeys(counted, 0)
        self._world = world
        self._random = Random(f"{name} {world.options.seed}")
        self._tagged = tagged = prefix + b"{tag}"
        keys = [prefix + b"%d" % number for number in range(4)] + [tagged + b"%d" % number for number in range(3)]
        self._keys = keys
        self._ranges = (prefix_range(prefix), prefix_range(prefix), prefix_range(tagged), KeyRange(keys[1], keys[-1]))
        self._acknowledged: dict[bytes, Revision] = {}
        """The highest revision of each key that a put, delete or batch of ``_writer`` has returned."""
        self._writer: SimClient
        self._reader: SimClient
        self._has_ttl: dict[bytes, bool] = {}
        """Whether each value was put with a TTL. It lacks those of ``transact``, which keep the key's TTL."""
        self._padding_bytes = 0
        self._tasks = 0
        self._is_healed = False
        self._is_stopped = False

    def _add_client(self, streams_early: bool = False) -> SimClient:
        """With ``streams_early``, even a scan of a few keys returns rows before it has finished."""
        config, pick = self._world.config, self._random.choice
        limits = RouterLimits(
            session_window_max=min(512, config.limits.session_window_max),
            rho_ppm=max(1, config.raft.rho_ppm),
            silence_ms_max=2_500,
            read_keys_max=pick((2, 4096)),
            page_entries_max=pick((1, 2) if streams_early else (1, 2, 1024, 1024)),
            whole_rows_max=pick((1, 2) if streams_early else (3, 10_000, 10_000, 10_000)),
        )
        return self._world.add_client(limits)

    def start(self) -> None:
        self._writer, self._reader = self._add_client(), self._add_client()
        self._schedule_burst()

    def _schedule_burst(self) -> None:
        self._world.agenda.after(self._random.randrange(*_PAUSE_US), self._begin_burst_if_idle)

    def _begin_burst_if_idle(self) -> None:
        if not self._world.workload.running or self._is_stopped:
            return
        self._world.invariants.check_lock_points()
        if not self._tasks:
            self._begin_burst()
        self._schedule_burst()

    def _begin_burst(self) -> None:
        world, random = self._world, self._random
        if random.random() < 0.2:  # A new router remembers no revisions.
            self._replace_reader()
        replicas = world.voters() + world.learners()
        self._reader.core.prefer(random.choice(replicas).endpoint)
        for host in replicas:
            world.network.special[self._reader.node, host.node] = LinkQuality(jitter_us=random.choice(_JITTERS_US))
        # Large values would push the readers' changes out of a short log.
        is_large = random.random() < 0.3 and world.config.limits.log_bytes_max > 100 * _LARGE_BYTES
        self._padding_bytes = _LARGE_BYTES if is_large else 0
        end_us = world.agenda.now_us + BURST_US
        # A single write tests the marks, since no other write then causes a repair.
        is_dense = random.random() < 0.6
        for _ in range(_WRITERS if is_dense else 1):
            self._spawn(self._writer, self._write, end_us, 1_000 if is_dense else BURST_US // 2)
        for _ in range(_READERS):
            self._spawn(self._reader, self._read, end_us, 10_000)

    def _replace_reader(self) -> None:
        self._reader.kill()
        self._reader = self._add_client()

    def _spawn(self, client: SimClient, operation: Callable[[], Steps], end_us: int, pause_us_max: int) -> None:
        self._tasks += 1
        client.core.tasks.spawn(self._repeat(client, operation, end_us, pause_us_max))
        self._world.agenda.after(0, client.pump)

    def _repeat(self, client: SimClient, operation: Callable[[], Steps], end_us: int, pause_us_max: int) -> Steps:
        while self._world.agenda.now_us < end_us:
            yield client.core.tasks.sleep(self._random.randrange(1, pause_us_max))
            for call in operation():
                yield call
                if self._is_stopped:
                    return
        self._tasks -= 1

    def _timeout_us(self) -> int:
        return _HEALED_TIMEOUT_US if self._is_healed else self._random.choice(_TIMEOUTS_US)

    # Writes.

    def _write(self) -> Steps:
        random, client = self._random, self._writer
        draw, timeout_us = random.random(), self._timeout_us()
        keys = random.sample(self._keys, random.choice((2, 2, 3)))[: self._world.config.limits.batch_operations_max]
        if draw < 0.25:
            yield (call := client.core.write(*self._operation(keys[0]), client.clock.now_us() + timeout_us))
            self._record_acknowledged(keys, () if call.error else (call.revision,))
        elif draw < 0.7:
            operations = [self._operation(key) for key in keys]
            yield (batch := client.core.write_atomic(operations, client.clock.now_us() + timeout_us))
            self._record_acknowledged(keys, () if batch.error else batch.revisions)
        else:
            yield from SimTransaction(client, timeout_us).perform(partial(self._read_and_write, keys, draw < 0.8))

    def _record_acknowledged(self, keys: list[bytes], revisions: Sequence[Revision]) -> None:
        for key, revision in zip(keys, revisions, strict=False):
            self._acknowledged[key] = max(revision, self._acknowledged.get(key, 0))

    def _operation(self, key: bytes) -> Operation:
        kind = self._random.choice((PUT, PUT, PUT, PUT_EXPIRING, DELETE, DELETE))
        value = b"" if kind == DELETE else self._world.workload.new_value(self._random.choice((0, self._padding_bytes)))
        if value:
            self._has_ttl[value] = kind == PUT_EXPIRING
        return kind, key, with_ttl(_TTL_MS, value) if kind == PUT_EXPIRING else value, ANY_REVISION

    def _read_and_write(self, keys: list[bytes], scans: bool, run: TransactionRun) -> Steps:
        """Write one key, and only read the others or a range."""
        if scans:
            yield from scan_into([], run, prefix_range(self._tagged))
        else:
            yield from run.read(run.workspace, keys[1:])
        run.workspace.put(keys[0], self._world.workload.new_value(0), 0)

    # Reads.

    def _read(self) -> Steps:
        raise NotImplementedError

    def _check_ttls(self, rows: list[Row]) -> None:
        for key, value, _, ttl_ms in rows:
            if self._has_ttl.get(value, ttl_ms > 0) != (ttl_ms > 0):
                raise SimulationFailure(f"a scan returned {key!r} with the wrong TTL of {ttl_ms} ms")

    # After healing.

    def check_progress(self) -> None:
        self._drain()
        self._is_healed = True
        self._begin_burst()
        self._drain()
        self._world.invariants.check_lock_points()

    def _drain(self) -> None:
        while self._tasks:  # The check of deadlines ends this loop if a call does not.
            self._world.run(0.05)

    def stop(self) -> None:
        self._is_stopped = True
