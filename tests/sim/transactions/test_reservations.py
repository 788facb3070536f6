"""Transactions of separate routers queue at the leader."""

import pytest

from shardraft.errors import DeadlineExceeded
from shardraft.host.transactions import reservations
from shardraft.kv.commands import ANY_REVISION, CHECK_RANGE, PUT, Batch
from shardraft.requests import ReserveRequest
from shardraft.requests.reservations import RESERVATION_MS_MAX
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.workloads.transactions import SimTransaction, simulated_work
from shardraft_router.core import RouterLimits
from tests.sim.cluster import Cluster
from tests.sim.transactions.test_contention import KEY, finish, increment, start


@pytest.fixture
def cluster():
    cluster = Cluster(hosts=1)
    cluster.write(KEY, b"0")
    return cluster


def routers(cluster, count):
    return [cluster.world.add_client(RouterLimits()) for _ in range(count)]


def repeat(client, function, times, done):
    """Run ``function`` as ``times`` transactions, one at a time, as a worker process would."""

    def steps():
        for _ in range(times):
            transaction = SimTransaction(client, 60_000_000)
            yield from transaction.perform(function)
            assert transaction.error is None
            done.append(transaction)

    client.core.tasks.spawn(steps())
    client.pump()


def cost_per_commit(cluster, function, contenders, times):
    """Return the requests and the simulated milliseconds per commit, on a cluster with one host."""
    counters, done = cluster.host(1).outbox.counters, []
    before, began_ms = counters.read_requests + counters.write_requests, cluster.now_ms
    for client in routers(cluster, contenders):
        repeat(client, function, times, done)
    cluster.run_until(lambda: len(done) == contenders * times, seconds_max=600)
    requests = counters.read_requests + counters.write_requests - before
    return requests / len(done), (cluster.now_ms - began_ms) / len(done)


@pytest.mark.heavy
def test_work_per_commit_does_not_grow_with_the_number_of_routers(cluster):
    few, many = cost_per_commit(cluster, increment, 10, 2), cost_per_commit(cluster, increment, 100, 2)
    assert many[0] < 1.2 * few[0] < 8
    assert many[1] < 1.2 * few[1]
    assert cluster.read(KEY) == b"220"


@pytest.mark.heavy
def test_throughput_holds_when_the_queue_is_longer_than_the_timeout(cluster):
    _, commit_ms = cost_per_commit(cluster, increment, 10, 1)
    crowd = []
    for client in routers(cluster, 50) * 4:
        crowd += start(client, [increment], seconds=10 * commit_ms / 1000)
        cluster.run(seconds=commit_ms / 4000)
    finish(cluster, crowd)
    assert sum(each.run.committed for each in crowd) > 200 / 4 * 0.7
    assert {type(each.error) for each in crowd if each.error} == {DeadlineExceeded}


@pytest.mark.parametrize("writes", [False, True])
def test_a_slow_transaction_beats_plain_puts_and_delays_no_other_key(cluster, writes):
    client, latencies_ms = cluster.client(), {KEY: [], b"other": []}

    def put_forever(key):
        while True:
            began_ms = cluster.now_ms
            yield (call := client.core.write(PUT, key, b"1", ANY_REVISION, client.clock.now_us() + 10_000_000))
            assert call.error is None
            latencies_ms[key].append(cluster.now_ms - began_ms)

    def slow(run):
        yield from increment(run) if writes else run.read(run.workspace, [KEY])
        yield simulated_work(client, 60_000)

    for key in latencies_ms:
        client.core.tasks.spawn(put_forever(key))
    assert finish(cluster, start(client, [slow], seconds=1))
    cluster.run(seconds=0.1)
    assert max(latencies_ms[b"other"]) < 30 < max(latencies_ms[KEY])


def test_the_queue_survives_a_change_of_leader():
    cluster = Cluster()
    cluster.write(KEY, b"0")
    crowd = [start(client, [increment], seconds=10)[0] for client in routers(cluster, 20)]
    cluster.run_until(lambda: sum(each.run.committed for each in crowd) >= 3)
    cluster.isolate(cluster.leader())
    finish(cluster, crowd)
    assert cluster.read(KEY) == b"20"


class Leader:
    """A host's reservation queues, with one ticket per connection."""

    def __init__(self, cluster):
        self.queues = cluster.host(1).reservations

    def ask(self, connection, reads=(), writes=(), age_ms=0):
        request = ReserveRequest(connection, 1, 1, reads, writes, age_ms, 9000, 9000)
        self.queues.requested(connection, request, 0)

    def granted(self):
        return [ticket.connection for ticket in self.queues._tickets.values() if ticket.is_granted]


def test_the_oldest_request_is_granted_first_and_readers_share_a_key(cluster):
    leader = Leader(cluster)
    leader.ask(101, writes=(b"a",))
    leader.ask(102, writes=(b"a", b"b"), age_ms=5)
    leader.ask(103, writes=(b"b",))
    leader.ask(104, reads=(b"a",), age_ms=9)
    leader.ask(105, reads=(b"a",), age_ms=8)
    assert leader.granted() == [101]
    leader.queues.connection_closed(101, 0)
    assert leader.granted() == [104, 105]
    leader.ask(104)
    assert leader.granted() == [105]
    leader.queues.turn(1000 * RESERVATION_MS_MAX)
    assert leader.granted() == [102]


def test_oversized_requests_are_not_queued(cluster):
    leader = Leader(cluster)
    leader.ask(101, writes=(b"k" * 1000,))
    leader.ask(102, writes=(b"k",) * 5000)
    assert not leader.queues.queues


@pytest.mark.replaces_code
def test_transactions_commit_although_the_queues_are_full(cluster, monkeypatch):
    monkeypatch.setattr(reservations, "QUEUED_KEYS_MAX", 2)
    crowd = [start(client, [increment])[0] for client in routers(cluster, 10)]
    while not all(each.run.committed or each.error for each in crowd):
        cluster.run(seconds=0.002)
        assert len(cluster.host(1).reservations._tickets) <= 2
    assert cluster.read(KEY) == b"10"


def reserve_range(cluster, session_prefix):
    """Block all user keys from "a" to "b", and return the host's reservations."""
    request = ReserveRequest(1, 1, 1, (b"\0\0a",), (), 0, 0, 9000, False, True, (b"a", b"b"), session_prefix)
    cluster.host(1).reservations.requested(101, request, 0)
    return cluster.host(1).reservations


def part_of(session, kinds=(PUT,)):
    keys = [b"\0\0a1"] * len(kinds)
    return Batch(session.ljust(16), 1, 0, False, True, 0, bytes(kinds), keys, keys, [0] * len(kinds))


@pytest.mark.parametrize(
    ("session_prefix", "session", "kinds", "is_blocked"),
    [
        (b"holder", b"holder", (CHECK_RANGE, PUT), False),
        (b"holder", b"holder", (PUT,), True),
        (b"holder", b"other", (CHECK_RANGE, PUT), True),
        (b"", b"holder", (CHECK_RANGE, PUT), False),  # A router of version 0.3.0 sends no prefix.
        (b"", b"other", (PUT,), True),
        (bytes(17), b"other", (PUT,), False),  # This reservation is refused.
    ],
)
def test_a_participant_prepares_only_what_may_be_the_holders_commit(
    cluster, session_prefix, session, kinds, is_blocked
):
    assert reserve_range(cluster, session_prefix).blocks_part(part_of(session, kinds), KeyRange(), 0) == is_blocked


def test_a_long_refused_part_passes_once_unless_it_was_forgotten(cluster):
    queues, later_us = reserve_range(cluster, b"holder"), reservations.BLOCKING_US_MAX + reservations.RECESS_US
    parts = [part_of(b"%d" % number) for number in range(reservations.REFUSED_PARTS_MAX + 1)]
    assert all(queues.blocks_part(part, KeyRange(), 0) for part in parts)
    assert not queues.blocks_part(parts[1], KeyRange(), later_us)
    queues.part_committed(parts[1])
    assert all(queues.blocks_part(part, KeyRange(), later_us) for part in (parts[1], parts[0]))
