"""Many tasks of several routers compete for the same keys with ``transact``, ``add`` and ``delete_prefix``.

Safety is checked against the committed log. Progress is checked after healing: every call must then succeed, including
a slow transaction that competes with a router whose queue is never empty.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from shardraft.errors import Conflict, SessionExpired, ShardraftError
from shardraft.kv.commands import ABSENT, ANY_REVISION, PUT
from shardraft.requests import Consistency
from shardraft.shards.keyspace import LOCKS
from shardraft.sim.checks.oracle import ShardOracle
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import FULL_SESSIONS
from shardraft.sim.workloads.transactions import SimTransaction, simulated_work
from shardraft_router.core import RouterLimits
from shardraft_router.core.prefix_deletion import PrefixDeletion
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.runs import TransactionRun

if TYPE_CHECKING:
    from shardraft.sim.world import World

_DEBITS: Final = b"{bank}/debits"
_CREDITS: Final = b"{bank}/credits"
"""The debits key and the credits key each store the number of transfers so far, and the id of the last transfer."""
_COUNTER: Final = b"counter"
_LOCK_KEY: Final = LOCKS + b"{cleaner}/" + b"0" * 32
_ROUTERS: Final = 3
_BURST: Final = 12
"""Number of tasks that start the same operation at the same moment."""
_TIMEOUTS_US: Final = (30_000, 1_000_000, 3_000_000)
_HEALED_TIMEOUT_US: Final = 10_000_000
_SLOW_US: Final = 150_000


class ContentionWorkload:
    """The clients of ``--contention``, and their checks."""

    def __init__(self, world: World) -> None:
        self.counts: dict[str, int] = {}
        self._world = world
        self._random = Random(world.options.seed ^ 0xC0817E)
        self._clients: list[SimClient] = []
        self._busy = 0
        self._serial = 0
        self._is_healed = False
        self._is_stopped = False
        self._transfers: dict[int, str] = {}
        """For each transfer id, the ``applied`` status that its client received: "yes", "no" or "unknown"."""
        self._totals: list[int] = []
        self._unknown_additions = 0

    def start(self) -> None:
        limits = RouterLimits(session_window_max=min(512, self._world.config.limits.session_window_max))
        self._clients = [self._world.add_client(limits) for _ in range(_ROUTERS)]
        self._spawn(self._clients[0], self._clean_repeatedly(self._clients[0]))
        for client in self._clients:
            self._spawn(client, self._bursts(client))
            client.pump()

    def _spawn(self, client: SimClient, steps: Steps) -> None:
        self._busy += 1
        client.core.tasks.spawn(self._counted(steps))

    def _counted(self, steps: Steps) -> Steps:
        for call in steps:
            yield call
            if self._is_stopped:
                break
        self._busy -= 1

    def _bursts(self, client: SimClient) -> Steps:
        while self._world.workload.running:
            self._burst(client)
            yield client.core.tasks.sleep(self._random.randrange(1, 3_000_000))

    def _burst(self, client: SimClient) -> None:
        self._spawn(client, self._audit(client))
        self._serial += 1
        race = self._serial
        for number in range(_BURST):
            self._spawn(client, self._transfer(client, _SLOW_US if self._random.random() < 0.03 else 0))
            self._spawn(client, self._add(client))
            self._spawn(client, self._race(client, b"{race}/%d/%d" % (race, number % 3), number))

    def _timeout_us(self) -> int:
        return _HEALED_TIMEOUT_US if self._is_healed else self._random.choice(_TIMEOUTS_US)

    def _deadline_us(self, client: SimClient) -> int:
        return client.clock.now_us() + self._timeout_us()

    def _succeeded(self, kind: str, error: ShardraftError | None) -> bool:
        if error is None:
            self.counts[kind] = self.counts.get(kind, 0) + 1
        elif FULL_SESSIONS in self._world.modes and isinstance(error, SessionExpired) and error.applied == "unknown":
            # An injected eviction outlasts the healing. If a connection then closes, the router must not retry.
            return False
        elif self._is_healed:
            raise SimulationFailure(f"no progress under contention: one of the {kind} failed after healing ({error!r})")
        return error is None

    # Operations.

    def _transfer(self, client: SimClient, work_us: int) -> Steps:
        self._serial += 1
        number, transaction = self._serial, SimTransaction(client, self._timeout_us())
        self._transfers[number] = "unknown"
        yield from transaction.perform(partial(self._move, client, number, work_us))
        self._succeeded("transfers", transaction.error)
        self._transfers[number] = "yes" if transaction.error is None else transaction.error.applied

    def _move(self, client: SimClient, number: int, work_us: int, run: TransactionRun) -> Steps:
        keys = [_DEBITS, _CREDITS] if number % 2 else [_CREDITS, _DEBITS]
        yield from run.read(run.workspace, keys)
        if work_us:
            yield simulated_work(client, work_us)
        for key in keys:
            count = int((run.workspace.value_of(key) or b"0").split()[0])
            run.workspace.put(key, b"%d %d" % (count + 1, number), 0)

    def _audit(self, client: SimClient) -> Steps:
        """Run a read-only transaction that reads the debits, and read the credits with a plain read before it ends.

        Every transfer writes both keys, so the two values must be equal if the transaction succeeds.
        """
        transaction = SimTransaction(client, self._timeout_us())
        seen: list[bytes | None] = []
        yield from transaction.perform(partial(self._read_guarded, client, seen))
        if self._succeeded("audits", transaction.error) and seen[-2] != seen[-1]:
            raise SimulationFailure(f"a read-only transaction returned a state that never existed: {seen[-2:]}")

    def _read_guarded(self, client: SimClient, seen: list[bytes | None], run: TransactionRun) -> Steps:
        yield from run.read(run.workspace, [_DEBITS])
        yield client.core.tasks.sleep(self._random.randrange(1, 20_000))
        call = client.core.read(_CREDITS, Consistency.LINEARIZABLE, run.deadline_us)
        yield call
        if call.error is not None:
            raise call.error
        seen.extend([run.workspace.value_of(_DEBITS), call.values[0]])

    def _add(self, client: SimClient) -> Steps:
        call = client.core.additions.add(_COUNTER, 1, 0, self._deadline_us(client))
        self._unknown_additions += 1
        yield call
        if self._succeeded("additions", call.error):
            self._totals.append(call.total)
        if call.error is None or call.error.applied == "no":
            self._unknown_additions -= 1

    def _race(self, client: SimClient, prize: bytes, number: int) -> Steps:
        """Write an atomic batch that creates the key ``prize`` if it is absent, in competition with other tasks.

        The router may send several of these batches in one request. Only the first batch may apply.
        """
        own = prize + b"/%d" % number
        writes = [(PUT, own, own, ANY_REVISION), (PUT, prize, own, ABSENT)]
        call = client.core.write_atomic(writes, self._deadline_us(client))
        yield call
        if self._succeeded("batches", None if isinstance(call.error, Conflict) else call.error):
            expected = [own] if call.error is None else []
            if self._history(own) != expected or [value for value in self._history(prize) if value == own] != expected:
                raise SimulationFailure(f"the atomic batch {own!r} did not apply as its client was told")

    def _clean_repeatedly(self, client: SimClient) -> Steps:
        while self._world.workload.running:
            yield from self._clean(client)
            yield client.core.tasks.sleep(self._random.randrange(1, 1_000_000))

    def _clean(self, client: SimClient) -> Steps:
        """Run ``delete_prefix`` with a prefix that also covers all lock keys, and check that the lock key survives."""
        self._serial += 1
        doomed, kept = [b".tmp/%d/%d" % (self._serial, number) for number in range(5)], [_LOCK_KEY, b"/"]
        written = client.core.put_many(doomed + kept, doomed + kept, self._deadline_us(client))
        yield written
        if written.revisions() is None:
            return
        deletion = PrefixDeletion(client.core, b".")
        next_deadline_us: Callable[[], int] = partial(self._deadline_us, client)
        failure: ShardraftError | None = None
        try:
            yield from deletion.run(next_deadline_us)
        except ShardraftError as error:
            failure = error
        deletion.close()
        left = [key for key in doomed + kept if self._world.shard_map.routing_key(key) in self._oracle(key).items]
        if self._succeeded("prefix_deletions", failure) and (left != kept or deletion.count < len(doomed)):
            raise SimulationFailure(f"delete_prefix counted {deletion.count} keys and left {left} instead of {kept}")

    # Checks.

    def check_progress(self) -> None:
        """Check that every call succeeds, and that a slow transaction is not starved. The world must be healed."""
        self._drain()
        self._is_healed = True
        fast, slow = self._clients[:2]
        for client in self._clients:
            self._burst(client)
        self._spawn(fast, self._clean(fast))
        self._drain()
        slow_number = self._serial + 1
        self._spawn(slow, self._transfer(slow, _SLOW_US))
        slow.pump()
        for _ in range(3):
            self._spawn(fast, self._transfer_until(fast, slow_number))
        self._drain()
        if any(client.core.transactions.queues.by_key for client in self._clients):
            raise self._world.failure("a finished transaction is still in a queue")

    def _transfer_until(self, client: SimClient, number: int) -> Steps:
        while self._transfers[number] != "yes":
            yield from self._transfer(client, 0)

    def _drain(self) -> None:
        world = self._world
        deadline_us = world.agenda.now_us + 2 * _HEALED_TIMEOUT_US
        for client in self._clients:
            world.agenda.after(0, client.pump)
        while self._busy:
            if world.agenda.now_us > deadline_us:
                raise world.failure("no progress under contention: a call outlived its timeout")
            world.run(0.05)

    def stop(self) -> None:
        """Abandon the remaining tasks, and check what has happened so far."""
        self._is_stopped = True
        self._check_safety()

    def _check_safety(self) -> None:
        """Check that no update was lost, partly applied or repeated, and that clients received the true outcomes."""
        failure, debits = self._world.failure, self._history(_DEBITS)
        counts = [int(value.split()[0]) for value in debits]
        applied = {int(value.split()[1]) for value in debits}
        if debits != self._history(_CREDITS) or counts != list(range(1, len(applied) + 1)):
            raise failure("a transfer was lost, torn or applied twice")
        for number, reported in self._transfers.items():
            if reported != "unknown" and (number in applied) != (reported == "yes"):
                raise failure(f"transfer {number} was wrongly reported as applied={reported}")
        totals, final = self._totals, int([b"0", *self._history(_COUNTER)][-1])
        if len(set(totals)) < len(totals) or max(totals, default=0) > final:
            raise failure("an addition returned a total that was not its own")
        if not 0 <= final - len(totals) <= self._unknown_additions:
            raise failure(f"the counter is {final} after {len(totals)} additions and {self._unknown_additions} unknown")

    def _oracle(self, key: bytes) -> ShardOracle:
        return self._world.invariants.oracle(self._world.shard_map.locate(key)[0].shard)

    def _history(self, key: bytes) -> list[bytes]:
        return [value for _, value in self._oracle(key).puts_of(self._world.shard_map.routing_key(key))]
