"""More clients of ``--transactions``: reads at cuts under every policy, at voters and at learners."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from shardraft.config import Limits
from shardraft.errors import NotWhole, ShardraftError
from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions.messages import decode_items
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.kv.transactions.steps import Apply
from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import feature_flags
from shardraft.sim.process import Process
from shardraft.sim.workloads.bursts import BURST_US, BurstWorkload
from shardraft.sim.workloads.checked_cuts import CheckedCutRead, CommitTimes
from shardraft.sim.world import World
from shardraft.types import Revision
from shardraft_router.core.freshness import Demand, Freshness, decode_token
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps

_PREFIX: Final = b"cuts/"
_PLAIN_PREFIX: Final = b"plain/"
"""Nobody writes these keys atomically."""
_PLAIN_KEYS: Final = tuple([_PLAIN_PREFIX + b"%d" % number for number in range(7)])
_KINDS: Final = ("gets", "gets", "gets", "scans", "scans", "lists", "counts", "exports", "exact_scans", "plain_scans")
_SLOW_KINDS: Final = ("scans", "scans", "exports", "exact_scans", "plain_scans")
_AGES_US: Final = (0, 0, 5_000, 50_000, 700_000)
_PAUSES_US: Final = (0, 5_000, 40_000)
_SLOW_PAUSE_US_MAX: Final = 600_000
"""Several such pauses span further bursts, splits and faults."""
_LIST_BYTES: Final = 1 << 20
_CALM_TIMEOUT_US: Final = 10_000_000
_OUTAGE_TIMEOUT_US: Final = 2_000_000
_HARMLESS_FLAGS: Final = ("transactions", "splits", "readers", "contention")
"""The flags that do not disturb a healthy cluster, and whose checks accept an outage after healing."""


class CutReadWorkload(BurstWorkload):
    """In a calm cluster, only a small budget for pasts or pins excuses a failed read. Plain puts fill no pin."""

    def __init__(self, world: World) -> None:
        counted = [f"cut_{kind}" for kind in (*_KINDS, "paused_scans", "refusals", "reads_without_voters")]
        super().__init__(world, "cut reads", _PREFIX, tuple(counted))
        self._times = CommitTimes(world)
        self._slow_reader: SimClient
        self._is_reading_slowly = False
        self._seen: dict[bytes, Revision] = {}
        """The highest revision of each key that ``_reader`` has returned."""
        self._has_outage = False
        self._half_written_us = 0
        """Until when this workload's ``Apply`` messages are delayed."""
        options, limits, default = world.options, world.config.limits, Limits()
        self._has_harmless_flags = all(flag in _HARMLESS_FLAGS for flag in feature_flags() if getattr(options, flag))
        has_faults = options.faults and options.only_faults != ()
        self._is_always_calm = self._has_harmless_flags and not (has_faults or world.modes or options.spares)
        self._has_small_past = limits.past_bytes_max < default.past_bytes_max
        self._has_small_pins = limits.pins_bytes_max < default.pins_bytes_max

    @property
    def _is_calm(self) -> bool:
        return self._is_healed or self._is_always_calm

    def _timeout_us(self) -> int:
        return _CALM_TIMEOUT_US if self._is_calm else super()._timeout_us()

    def start(self) -> None:
        super().start()
        self._slow_reader = self._add_client(streams_early=True)

    def _begin_burst(self) -> None:
        super()._begin_burst()
        if self._has_outage or self._random.random() < 0.3:
            self._world.agenda.after(self._random.randrange(BURST_US // 2), self._leave_half_written)
        self._spawn(self._writer, self._write_plainly, self._world.agenda.now_us + BURST_US, 20_000)
        if not self._is_reading_slowly and not self._has_outage:
            self._is_reading_slowly = True
            self._slow_reader.core.prefer(self._random.choice(list(self._world.processes.values())).endpoint)
            self._slow_reader.core.tasks.spawn(self._read_slowly())
            self._world.agenda.after(0, self._slow_reader.pump)

    def _leave_half_written(self) -> None:
        """Otherwise a transaction would seldom stay half written for longer than a read's request takes."""
        world = self._world
        self._half_written_us = world.agenda.now_us + BURST_US
        if self._delay_applies not in world.step_filters:
            world.step_filters.append(self._delay_applies)

    def _delay_applies(self, message: TransactionMessage, send: Callable[[], None]) -> bool:
        delay_us = self._half_written_us - self._world.agenda.now_us
        if delay_us <= 0 or _PREFIX not in message.payload:
            return True
        if not any(isinstance(item, Apply) for item in decode_items(message.payload)):
            return True
        self._world.agenda.after(delay_us, send)
        return False

    def _replace_reader(self) -> None:
        self._reader.kill()
        self._reader, self._seen = self._add_client(streams_early=self._random.random() < 0.5), {}

    def _write_plainly(self) -> Steps:
        client, key = self._writer, self._random.choice(_PLAIN_KEYS)
        kind = self._random.choice((PUT, PUT, PUT, DELETE))
        value = self._world.workload.new_value(self._padding_bytes) if kind == PUT else b""
        yield client.core.write(kind, key, value, ANY_REVISION, client.clock.now_us() + self._timeout_us())

    # Reads.

    def _read(self) -> Steps:
        if not self._has_outage:
            pause_us = partial(self._random.choice, _PAUSES_US)
            yield from self._read_once(self._reader, self._random.choice(_KINDS), pause_us)

    def _read_slowly(self) -> Steps:
        yield self._slow_reader.core.tasks.sleep(self._random.randrange(1, BURST_US))
        pause_us = partial(self._random.randrange, _SLOW_PAUSE_US_MAX)
        for call in self._read_once(self._slow_reader, self._random.choice(_SLOW_KINDS), pause_us):
            yield call
            if self._is_stopped:
                return
        self._is_reading_slowly = False

    def _choose_policy(self, client: SimClient) -> tuple[Freshness, dict[bytes, Revision]]:
        """Return a policy, and the revisions that its token covers."""
        draw = self._random.random()
        if draw < 0.2:
            return Consistency.LINEARIZABLE, {}
        if draw < 0.5:
            return Consistency.STALE, {}
        if draw < 0.7:
            return Demand(self._random.choice(_AGES_US)), {}
        if draw < 0.8 and client is self._reader:
            return Demand(is_causal=True), self._seen
        if draw < 0.9:
            return decode_token(self._reader.core.token(Demand(is_causal=True), None)), self._seen
        return decode_token(self._writer.core.token(Demand(is_causal=True), None)), self._acknowledged

    def _read_once(self, client: SimClient, kind: str, pause_us: Callable[[], int]) -> Steps:
        must_succeed, timeout_us = self._is_calm, self._timeout_us()
        yield client.core.await_map(client.clock.now_us() + timeout_us)
        if not client.core.uses_cuts:
            return
        policy, causes = self._choose_policy(client)
        read = CheckedCutRead(self._world, client, self._times, policy, causes, timeout_us, pause_us)
        try:
            yield from self._steps_of(read, kind, policy)
        except ShardraftError as error:
            self.counts["cut_refusals"] += isinstance(error, NotWhole)
            is_excused = self._has_small_past or (self._has_small_pins and kind != "plain_scans")
            if must_succeed and not (is_excused and isinstance(error, NotWhole)):
                raise SimulationFailure(f"a read at a cut failed in a calm cluster ({kind}: {error!r})") from error
            return
        if kind != "gets":
            self._check_ttls(read.rows)
        for key, _, revision, _ in read.rows if client is self._reader else []:
            self._seen[key] = max(revision, self._seen.get(key, 0))
        self.counts[f"cut_{kind}"] += 1
        self.counts["cut_paused_scans"] += read.has_paused

    def _steps_of(self, read: CheckedCutRead, kind: str, policy: Freshness) -> Steps:
        random, keys = self._random, self._keys
        wanted: KeyRange = prefix_range(_PLAIN_PREFIX) if kind == "plain_scans" else random.choice(self._ranges)
        if kind == "gets":
            return read.get_many(random.sample(keys, random.choice((2, 4, len(keys), len(keys)))))
        if kind == "counts":
            return read.count(wanted)
        if kind in ("exports", "exact_scans"):
            return read.drain(wanted, kind == "exact_scans")
        limit = random.choice((1, 3, 100) if kind == "lists" else (None, None, None, 5))
        is_ordered = limit is not None or random.random() < 0.7
        reverse, keys_only = random.random() < 0.3, random.random() < 0.2
        options = ScanOptions(policy, limit, is_ordered, reverse, keys_only, allows_one_voter=True)
        return read.scan(wanted, options, _LIST_BYTES if kind == "lists" else 0)

    # After healing.

    def check_progress(self) -> None:
        super().check_progress()
        if self._has_harmless_flags and self._world.learners():
            self._stop_all_voters()

    def _drain(self) -> None:
        while self._tasks or self._is_reading_slowly:
            self._world.run(0.05)

    def _stop_all_voters(self) -> None:
        """Stop the voters amid transactions. Each learner must answer stale reads, also after it has restarted."""
        world = self._world
        self._has_outage, installed = True, world.snapshots_installed
        self._begin_burst()
        world.run_until(world.agenda.now_us + self._random.randrange(BURST_US // 2, BURST_US))
        for process in world.voters():
            if process.is_up:
                world.crash(process.node)
        # After a flush, a restart cannot rebuild the past from the log.
        world.run(0.1 + world.config.limits.flush_age_ms_max / 1000)
        for learner in world.learners():
            self._require_stale_read(learner, installed)
            world.crash(learner.node)
            world.start_process(learner.node)
            self._require_stale_read(learner, installed)
        world.heal()
        self._drain()

    def _require_stale_read(self, learner: Process, installed: int) -> None:
        self._is_reading_slowly = True
        self._slow_reader.core.prefer(learner.endpoint)
        self._slow_reader.core.tasks.spawn(self._read_without_voters(learner, installed))
        self._slow_reader.pump()
        while self._is_reading_slowly:
            self._world.run(0.05)

    def _read_without_voters(self, learner: Process, installed: int) -> Steps:
        world, policy = self._world, Consistency.STALE
        for kind in ("gets", "scans", "counts"):
            read = CheckedCutRead(world, self._slow_reader, self._times, policy, {}, _OUTAGE_TIMEOUT_US, lambda: 0)
            try:
                yield from self._steps_of(read, kind, policy)
            except ShardraftError as error:
                # A replica's past begins with its last snapshot.
                has_forgotten = self._has_small_past or world.snapshots_installed > installed
                if not (has_forgotten and isinstance(error, NotWhole)):
                    problem = f"learner {learner.node} answers no stale read without the voters ({kind}: {error!r})"
                    raise SimulationFailure(problem) from error
                break
            self.counts["cut_reads_without_voters"] += 1
        self._is_reading_slowly = False
