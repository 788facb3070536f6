"""Checks the rule of fairness (docs/protocol/fairness.md): one change must finish beside endless streams of others.

All changes are in one range. Unless its prefix has a tag, that range is in every shard.
"""

from functools import partial
from itertools import count

from shardraft.admin.splits import reshape, split
from shardraft.errors import ShardraftError
from shardraft.kv.commands import ABSENT, ANY_REVISION, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.shards.keyspace import SLOT_BYTES, prefix_range
from shardraft.sim.network import LinkQuality
from shardraft.sim.operators.procedures import SimAdmin, run_as_task
from shardraft.sim.workloads.transactions import SimTransaction, scan_into, simulated_work
from shardraft_router.core import RouterLimits
from shardraft_router.core.transactions.key_queues import READS
from shardraft_router.core.transactions.reservations import Reservation
from tests.sim.cluster import Cluster

SOURCES = (
    "put",
    "batch",
    "wide_batch",
    "transaction",
    "insert",
    "scanning_writer",
    "scanning_reader",
    "expiry",
    "split",
)
"""The methods of ``Contest`` that make one change."""
ATTEMPTS_MAX = 7
STREAMS = 3
_TIMEOUT_US = 60_000_000
_INTERVAL_US = 50_000
_WORK_US = 250_000


class Contest:
    """A healthy cluster of three hosts. ``stagger_ms`` makes holds last long (``Cluster.stagger_prepares``)."""

    def __init__(self, seed: int, shards: int, round_trip_ms: int, tagged=False, stagger_ms=0, seconds_max=0):
        cluster = self.cluster = Cluster(shards=shards, seed=seed, splits=True)
        self.world = cluster.world
        cluster.settle()
        SimAdmin(self.world, [f"node{host}:7000" for host in (1, 2, 3)]).run(reshape(True))
        cluster.run(seconds=1)
        self.world.network.quality = LinkQuality(delay_us=500 * round_trip_ms)
        if stagger_ms:
            cluster.stagger_prepares(stagger_ms)
        # Each stream may be ahead with a transaction that takes two round trips for each shard, in several attempts.
        self.seconds_max = seconds_max or min(55, 6 + (60 + 6 * (STREAMS + 1) * shards) * round_trip_ms / 1000)
        first, last = self.world.shard_map.shards[0], self.world.shard_map.shards[-1]
        self.prefix = next(self.keys_in(last, b"{shop%d}/")) if tagged else b"shop/"
        self.hot_key = next(self.keys_in(last, self.prefix + b"hot%d"))
        self.first_key = next(self.keys_in(last if tagged else first, self.prefix + b"first%d"))
        others = [next(self.keys_in(shard, b"shop/wide%d")) for shard in self.world.shard_map.shards]
        self.wide_keys = [self.first_key, self.hot_key, *others]
        self.outside_keys = self.keys_in(first, b"orders/%d")
        """A batch with one of these is coordinated by the first shard, and reaches the range as a participant."""
        self.numbers = count()
        self.attempts = {}

    def keys_in(self, shard, pattern):
        keys = (pattern % number for number in count())
        return (key for key in keys if shard.key_range.holds(self.world.shard_map.routing_key(key)))

    def new_key(self):
        return self.prefix + b"%d" % next(self.numbers)

    def exists(self, key):
        shard, routing_key = self.world.shard_map.locate(key)
        return routing_key in self.world.invariants.oracle(shard.shard).items

    # One change of each source.

    def put(self, client):
        for key in (self.first_key, self.hot_key):
            yield from _result(client.core.write(PUT, key, b"", ANY_REVISION, _deadline_us(client)))

    def scattered_put(self, client):
        """Unlike ``put``, it rarely waits in the coordinator's shard, where it would block no ``TryPrepare``."""
        yield from _result(client.core.write(PUT, self.new_key(), b"", ANY_REVISION, _deadline_us(client)))

    def batch(self, client):
        writes = [(PUT, next(self.outside_keys), b"", ABSENT), (PUT, self.hot_key, b"", ANY_REVISION)]
        yield from _result(client.core.write_atomic(writes, _deadline_us(client)))

    def transfer(self, client):
        """It holds one key of the range while it waits for another, so it can form a cycle with a scan."""
        writes = [(PUT, self.new_key(), b"", ANY_REVISION) for _ in range(2)]
        yield from _result(client.core.write_atomic(writes, _deadline_us(client)))

    def wide_batch(self, client):
        writes = [(PUT, key, b"", ANY_REVISION) for key in self.wide_keys]
        yield from _result(client.core.write_atomic(writes, _deadline_us(client)))

    def transaction(self, client):
        def update(run):
            yield from run.read(run.workspace, [self.hot_key])
            yield simulated_work(client, _WORK_US)
            for key in (self.hot_key, next(self.outside_keys)):  # Each attempt writes a key that it has not reserved.
                run.workspace.put(key, b"", 0)

        yield from self._transact(client, update)

    def insert(self, client):
        def order(run):
            key = next(self.outside_keys)
            yield from run.read(run.workspace, [key])
            run.workspace.put(key, b"", 0)
            run.workspace.put(self.new_key(), b"", 0)

        yield from self._transact(client, order)

    def scanning_writer(self, client):
        def summarize(run):
            yield from scan_into([], run, prefix_range(self.prefix))
            yield simulated_work(client, _WORK_US)
            run.workspace.put(self.new_key(), b"", 0)

        yield from self._transact(client, summarize)

    def get(self, client):
        for _ in range(8):  # A single read may find a gap between two holds by chance.
            began_us = client.clock.now_us()
            yield from _result(client.core.read(self.first_key, Consistency.LINEARIZABLE, _deadline_us(client)))
            if client.clock.now_us() - began_us > 3_000_000:
                raise self.world.failure("get starves behind one hold after another")
            yield simulated_work(client, 600_000)

    def scanning_reader(self, client):
        yield from self._transact(client, lambda run: scan_into([], run, prefix_range(self.prefix)))

    def holding_reader(self, client):
        """It writes outside the range, because a transaction that only reads usually takes no holds."""

        def copy(run):
            yield from scan_into([], run, prefix_range(self.prefix))
            run.workspace.put(next(self.outside_keys), b"", 0)

        yield from self._transact(client, copy)

    def expiry(self, client):
        """Wait for the key that ``check`` has written to expire."""
        while self.exists(self.first_key + b"/session"):
            yield simulated_work(client, _INTERVAL_US)

    def split(self, client):
        shard_map = self.world.shard_map
        keys = (b"%d" % number for number in self.numbers)
        key = next(key for key in keys if _is_inner(shard_map, key))
        while _is_inner(self.world.shard_map, key):
            try:
                yield from run_as_task(client, split(self.world.shard_map.locate(key)[0].shard, key))
            except ShardraftError:  # The planner also repeats a split that was cancelled or timed out.
                yield simulated_work(client, _INTERVAL_US)

    def reservation(self, client):
        """Block the range for a second, as a transaction does that keeps losing on some other key."""
        core = client.core
        yield core.await_map(_deadline_us(client))
        reserved = Reservation(core, core.transactions.exchange, _deadline_us(client), client.clock.now_us, lambda: 0)
        for _ in reserved.acquire({self.prefix: READS}, 2_000_000, False, True, [prefix_range(self.prefix)]):
            yield simulated_work(client, 5_000)
        yield simulated_work(client, 1_000_000)
        reserved.release()

    def _transact(self, client, function):
        transaction = SimTransaction(client, _TIMEOUT_US)
        self.attempts[client] = transaction.run
        yield from transaction.perform(function)
        if transaction.error is not None:
            raise transaction.error

    # The check.

    def write_expiring(self, ttls_ms):
        client = self.cluster.client()
        calls = [
            client.core.write(PUT_EXPIRING, key, with_ttl(ttl_ms), ANY_REVISION, _deadline_us(client))
            for key, ttl_ms in ttls_ms.items()
        ]
        for call in calls:
            call.waiter = None
        client.pump()
        self.cluster.wait(*calls)

    def start_streams(self, source):
        def repeat(client):
            while True:
                yield from getattr(self, source)(client)
                yield simulated_work(client, 10 * _INTERVAL_US if source == "split" else _INTERVAL_US)

        if source == "expiry":
            self.write_expiring({self.new_key(): ms for ms in range(100, round(1000 * self.seconds_max) + 3000, 100)})
            return
        for _ in range(1 if source == "split" else STREAMS):
            self.spawn(repeat)
            self.cluster.run(seconds=0.37)

    def spawn(self, steps):
        client = self.world.add_client(RouterLimits())
        client.core.tasks.spawn(steps(client))
        client.pump()
        return client

    def check(self, source, rivals) -> float:
        """Return the seconds that one change of ``source`` takes beside ``rivals``, or raise ``SimulationFailure``."""
        finished = []

        def change(client):
            yield from getattr(self, source)(client)
            finished.append(True)

        if source == "expiry":
            self.write_expiring({self.first_key + b"/session": 1500 * len(rivals)})
        for rival in rivals:
            self.start_streams(rival)
        began_ms, client = self.cluster.now_ms, self.spawn(change)
        while not finished:
            self.cluster.run(seconds=0.05)
            seconds = (self.cluster.now_ms - began_ms) / 1000
            attempts = self.attempts[client].attempts if client in self.attempts else 1
            if seconds > self.seconds_max or attempts > ATTEMPTS_MAX:
                text = f"{source} starves beside {' and '.join(rivals)}: attempt {attempts} after {seconds:.1f} s"
                raise self.world.failure(text)
        return seconds


def _deadline_us(client):
    return client.clock.now_us() + _TIMEOUT_US


def _result(call):
    yield call
    if call.error is not None:
        raise call.error


def _is_inner(shard_map, key):
    """Returns whether the shard of ``key`` can be split at its slot."""
    shard, routing_key = shard_map.locate(key)
    return routing_key[:SLOT_BYTES] > shard.key_range.start.ljust(SLOT_BYTES, b"\0")


def _contest(source, rivals, seed, **world):
    Contest(seed, **world).check(source, rivals)


def _beside(source, *rivals, shards=8, round_trip_ms=10, **world):
    return partial(_contest, source, rivals, shards=shards, round_trip_ms=round_trip_ms, **world)


def _with_a_moved_leader(seed):
    """The transaction only writes in the moved shard, which does not coordinate it."""
    contest = Contest(seed, 3, 10)
    first, _, last = contest.world.shard_map.shards
    contest.hot_key, contest.outside_keys = next(contest.keys_in(first, b"%d")), contest.keys_in(last, b"%d")
    contest.cluster.transfer(contest.cluster.followers(last.shard)[0], last.shard)
    contest.check("transaction", ["put"])


def _split_beside_reservations(seed):
    contest = Contest(seed, 1, 2)
    if contest.check("split", ["reservation"]) < 1:
        raise contest.world.failure("a split overtakes a reservation")


_SLOW = {"round_trip_ms": 50, "stagger_ms": 300, "seconds_max": 20}
SCENARIOS = {
    "scanning_writer_beside_inserts": _beside("scanning_writer", "insert", tagged=True),
    "scanning_writer_beside_expiry": _beside("scanning_writer", "expiry", shards=1),
    "scanning_writer_in_distant_shards": _beside(
        "scanning_writer", "wide_batch", shards=64, round_trip_ms=50, seconds_max=10
    ),
    "slow_commit_beside_batches": _beside("scanning_writer", "batch", shards=20, round_trip_ms=50, stagger_ms=130),
    "transaction_beside_conditional_batches": _beside("transaction", "batch"),
    "transaction_with_a_moved_leader": _with_a_moved_leader,
    "put_beside_slow_readers": _beside("put", "holding_reader", **_SLOW),
    "batch_beside_slow_readers": _beside("wide_batch", "holding_reader", **_SLOW),
    "get_beside_slow_batches": _beside("get", "wide_batch", **_SLOW),
    "split_beside_reservations": _split_beside_reservations,
    "expiry_beside_reservations": _beside("expiry", "reservation", shards=1),
    "expiry_beside_reservations_and_slow_readers": _beside("expiry", "holding_reader", "reservation", **_SLOW),
    "wide_batch_beside_reservations": _beside("wide_batch", "reservation", round_trip_ms=50),
}
"""The contests that depend on one rule each. ``tests/planted`` removes those rules."""
