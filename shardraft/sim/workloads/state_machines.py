"""Several routers share one ``router.machine`` while they are partitioned, paused and reopened.

Every result and every queried state is compared with a model built from the shard's committed changes.
"""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from random import Random
from typing import TYPE_CHECKING, Final
from zlib import crc32

from shardraft.errors import Compacted, InvalidArgument, ShardraftError, TooLarge
from shardraft.requests import Consistency
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand, Freshness, decode_token
from shardraft_router.core.limits import STATE_BYTES_MAX
from shardraft_router.core.machines.definition import Definition, command
from shardraft_router.core.machines.errors import Diverged, Outdated
from shardraft_router.core.machines.format import CHECKED, MachineKeys, decode_manifest
from shardraft_router.core.machines.local_copy import LocalCopy
from shardraft_router.core.machines.writer import LogWriter
from shardraft_router.core.tasks import Steps

if TYPE_CHECKING:
    from shardraft.sim.world import World

_KEYS: Final = MachineKeys(b"tally")
_ROUTERS: Final = 3
_TASKS: Final = 3
_TIMEOUTS_US: Final = (30_000, 1_000_000, 4_000_000, 4_000_000)
_HEALED_TIMEOUT_US: Final = 20_000_000
_CAUSAL: Final = Demand(is_causal=True)


class Tally:
    """The state machine under test. Its digest depends on every command and on the order of the commands."""

    def __init__(self) -> None:
        self.count = self.digest = 0

    @command
    def add(self, serial: int) -> int:
        self.count += 1
        self.digest = crc32(b"%d" % serial, self.digest)
        if serial % 5 == 0:
            raise ValueError(self.count)
        return self.count


_DEFINITION: Final = Definition(Tally)


class PausableCopy(LocalCopy):
    """A local copy that can be paused, so that it falls behind the machine's log.

    During a pause, its own entry in flight may be committed and then covered by a snapshot of the machine.
    """

    resume_us = 0

    def pause(self, duration_us: int) -> None:
        """Stop following the log for ``duration_us``.

        The watch fails as it does when hosts have compacted their logs.
        """
        if self._watcher is not None:
            self.resume_us = self.core.tasks.now_us + duration_us
            self._watcher.fail(Compacted("paused"))

    def _load(self) -> Steps:
        yield self.core.tasks.timer(max(self.resume_us, self.core.tasks.now_us + 1))
        yield from super()._load()


class MachineUser:
    """One open local copy of the machine, and its writer."""

    def __init__(self, client: SimClient, writer: str, timeout_us: int, repair: bool) -> None:
        self.client = client
        self.local = PausableCopy(client.core, _KEYS, _DEFINITION, writer, timeout_us, repair)
        self.writer = LogWriter(self.local, STATE_BYTES_MAX, interval_bytes=300)
        self.seen = 0
        """The number of commands, counted from the machine's first, whose effects were observed through this local
        copy.
        """


class MachineWorkload:
    """The clients of ``--machines``, and their checks."""

    def __init__(self, world: World) -> None:
        self.counts = dict.fromkeys(["machine_commands", "machine_queries", "machine_snapshots", "machine_pauses"], 0)
        self._world = world
        self._random = Random(world.options.seed ^ 0x3AC41E)
        self._users: dict[SimClient, MachineUser] = {}
        self._serial = self._busy = self._revision_read = 0
        self._last_entry = self._snapshot_position = 0
        """The revision of the last committed entry of the log, and of the last one that a stored snapshot covers."""
        self._is_healed = self._is_stopped = False
        self._digests = [0]
        """The expected digest after each number of commands."""
        self._results: dict[int, int] = {}
        """The expected result of each committed command, by serial number."""
        self._entry_numbers: dict[str, int] = {}
        self._refused: set[int] = set()
        self._with_call_id: list[int] = []
        self._observed = [(-(1 << 62), 0)]
        """Pairs of a world time and the highest command count that any caller had observed by that time."""
        self._token = (Demand(), 0)

    def start(self) -> None:
        config = self._world.config
        limits = RouterLimits(
            session_window_max=min(512, config.limits.session_window_max),
            value_bytes_max=config.limits.value_bytes_max,
            rho_ppm=max(1, config.raft.rho_ppm),
            page_entries_max=self._random.choice((4, 1024)),
            watch_hold_ms=200,
        )
        for _ in range(_ROUTERS):
            client = self._world.add_client(limits)
            self._spawn(client, self._run_process(client))
            client.pump()

    def _spawn(self, client: SimClient, steps: Steps) -> None:
        def counted() -> Steps:
            while not self._is_stopped and (call := next(steps, None)) is not None:
                yield call
            self._busy -= 1

        self._busy += 1
        client.core.tasks.spawn(counted())

    def _timeout_us(self) -> int:
        return _HEALED_TIMEOUT_US if self._is_healed else self._random.choice(_TIMEOUTS_US)

    def _is_rare(self, chance: float) -> bool:
        """Return whether to make a rare kind of call. Only worlds with rare modes make any."""
        return bool(self._world.modes) and self._random.random() < chance

    def _open(self, client: SimClient) -> Steps:
        if client in self._users:
            self._users[client].local.close()
        self._serial += 1
        writer = f"w{self._serial}{CHECKED}"
        timeout_us, repair = max(2_000_000, self._timeout_us()), self._is_rare(0.2)
        user = self._users[client] = MachineUser(client, writer, timeout_us, repair)
        try:
            yield from user.local.open()
        except ShardraftError as error:
            self._check_error(error)
            user.local.close()
        for _ in range(_TASKS):
            self._spawn(client, self._work(user))

    def _run_process(self, client: SimClient) -> Steps:
        yield from self._open(client)
        while self._world.workload.running:
            draw, local = self._random.random(), self._users[client].local
            if local.is_closed or draw < 0.15:
                yield from self._open(client)
            elif draw < 0.4:
                local.pause(self._random.randrange(1_500_000))
                self.counts["machine_pauses"] += 1
            yield client.core.tasks.sleep(self._random.randrange(1, 1_500_000))

    def _work(self, user: MachineUser) -> Steps:
        while self._world.workload.running and not user.local.is_closed:
            try:
                if self._is_rare(0.02):
                    yield from self._request_snapshot(user)
                elif self._random.random() < 0.5:
                    yield from self._do(user)
                else:
                    yield from self._query(user, *self._policy(user))
            except ShardraftError as error:
                self._check_error(error)
            yield user.client.core.tasks.sleep(self._random.randrange(1, 200_000))

    def _do(self, user: MachineUser) -> Steps:
        self._serial += 1
        serial, draw = self._serial, self._random.random()
        if draw < 0.2:
            self._with_call_id.append(serial)
            serial = self._random.choice(self._with_call_id[-8:])
        text = _DEFINITION.encode_command(Tally.add, (serial,), str(serial) if draw < 0.2 else None)
        pending = user.writer.submit(text, user.client.clock.now_us() + self._timeout_us())
        yield pending.call
        try:
            outcome = user.writer.result_of(pending), False
        except ShardraftError as error:
            if error.applied == "no" and draw >= 0.2:
                self._refused.add(serial)
            raise
        except ValueError as error:
            outcome = error.args[0], True
        self._update_model()
        if outcome != (self._results.get(serial), serial % 5 == 0):
            raise SimulationFailure(f"machine command {serial} returned {outcome}, not {self._results.get(serial)}")
        self._observe(user, self._results[serial], "machine_commands")

    def _request_snapshot(self, user: MachineUser) -> Steps:
        """Check that a requested snapshot is stored, and covers every entry that was committed before the request."""
        self._update_model()
        required = self._last_entry
        pending = user.writer.request_snapshot(user.client.clock.now_us() + self._timeout_us())
        yield pending.call
        user.writer.result_of(pending)
        self._update_model()
        if self._snapshot_position < required:
            raise SimulationFailure(f"a requested snapshot ends at {self._snapshot_position}, before entry {required}")

    def _policy(self, user: MachineUser) -> tuple[Freshness, int]:
        """Return a random read policy, and the number of commands that a query which starts now must observe
        with it.
        """
        age_us = self._random.choice((0, 50_000, 500_000))
        old_enough = self._observed[bisect_left(self._observed, (self._world.agenda.now_us - age_us, 0)) - 1][1]
        policies: list[tuple[Freshness, int]] = [
            (Consistency.LINEARIZABLE, self._observed[-1][1]),
            (Consistency.STALE, 0),
            (Demand(age_us), old_enough),
            (_CAUSAL, user.seen),
            self._token,
        ]
        return self._random.choice(policies)

    def _query(self, user: MachineUser, freshness: Freshness, required: int) -> Steps:
        now_us = user.client.clock.now_us()
        if not user.local.is_fresh(freshness, now_us):
            yield from user.local.catch_up(freshness, now_us + self._timeout_us())
        tally, required = user.local.state.instance, max(required, user.seen)
        self._update_model()
        if self._digests[tally.count : tally.count + 1] != [tally.digest]:
            raise SimulationFailure(f"a machine's copy did not apply the first {tally.count} commands once, in order")
        if tally.count < required:
            raise SimulationFailure(f"a machine query saw {tally.count} commands, but its policy requires {required}")
        self._observe(user, tally.count, "machine_queries")

    def _observe(self, user: MachineUser, count: int, kind: str) -> None:
        self.counts[kind] += 1
        user.seen = max(user.seen, count)
        self._observed.append((self._world.agenda.now_us, max(count, self._observed[-1][1])))
        self._token = decode_token(user.client.core.token(_CAUSAL, None)), user.seen

    def _check_error(self, error: ShardraftError) -> None:
        if isinstance(error, Compacted):
            raise SimulationFailure(f"a machine lost the result of a command: {error}")
        if self._is_healed or isinstance(error, Diverged | Outdated | InvalidArgument | TooLarge):
            raise SimulationFailure(f"a machine call failed: {error!r}")

    def _update_model(self) -> None:
        shard, log = self._world.shard_map.locate(_KEYS.log)
        changes = self._world.invariants.oracle(shard.shard).changes
        first = bisect_right(changes, self._revision_read, key=lambda change: change[1])
        for key, revision, value in changes[first:]:
            self._revision_read = revision
            if value is not None and key.endswith(_KEYS.manifest):
                self.counts["machine_snapshots"] += bool(self._entry_numbers)
                self._snapshot_position = decode_manifest(key, value).position
            elif value is not None and key.startswith(log):
                self._last_entry = revision
                _, writer, number, *_, commands = json.loads(value)
                if number > self._entry_numbers.get(writer, 0):
                    self._entry_numbers[writer] = number
                    # The model applies each serial number only once, so a local copy that applies a command twice
                    # differs from the model.
                    for serial in (serial for _, _, serial in commands if serial not in self._results):
                        self._results[serial] = len(self._digests)
                        self._digests.append(crc32(b"%d" % serial, self._digests[-1]))

    def check_progress(self) -> None:
        """Check that after healing both the surviving local copies and newly opened copies work."""
        self._drain()
        self._is_healed = True
        for client in self._users:
            self._spawn(client, self._final_calls(client))
        self._drain()

    def _final_calls(self, client: SimClient) -> Steps:
        try:
            for is_reopened in (self._users[client].local.is_closed, True):
                if is_reopened:
                    yield from self._open(client)
                yield from self._do(self._users[client])
                yield from self._query(self._users[client], Consistency.LINEARIZABLE, self._observed[-1][1])
        except ShardraftError as error:
            self._check_error(error)

    def _drain(self) -> None:
        world = self._world
        deadline_us = world.agenda.now_us + 3 * _HEALED_TIMEOUT_US
        for client in self._users:
            world.agenda.after(0, client.pump)
        while self._busy:
            if world.agenda.now_us > deadline_us:
                raise world.failure("a machine call outlived its timeout")
            world.run(0.05)

    def stop(self) -> None:
        self._is_stopped = True
        for user in self._users.values():
            user.local.close()
        self._update_model()
        if applied := sorted(self._refused & self._results.keys()):
            raise self._world.failure(f"machine commands {applied} were applied but reported as not applied")
