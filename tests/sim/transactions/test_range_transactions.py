"""Transactions that scan, against real hosts in simulated time: busy ranges, contention, and splits."""

from functools import partial
from itertools import count

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.sim.workloads.transactions import scan_into, simulated_work
from tests.sim.cluster import Cluster
from tests.sim.transactions.test_contention import finish, start
from tests.sim.transactions.test_reservations import routers

JOBS = prefix_range(b"jobs/")


@pytest.fixture
def cluster():
    cluster = Cluster(hosts=1, shards=3, splits=True)
    cluster.settle()
    return cluster


def churn(cluster, client):
    """Keep moving a queue of six keys under ``JOBS``, with plain writes."""

    def steps():
        for number in count():
            for kind, key in ((PUT, b"jobs/%05d" % (number + 6)), (DELETE, b"jobs/%05d" % number)):
                yield (call := client.core.write(kind, key, b"", ANY_REVISION, client.clock.now_us() + 10_000_000))
                assert call.error is None

    cluster.wait(*[cluster.put(b"jobs/%05d" % number, b"") for number in range(6)])
    client.core.tasks.spawn(steps())
    client.pump()


def is_consecutive(pairs):
    numbers = sorted(int(key[5:]) for key, _ in pairs)
    return numbers == list(range(numbers[0], numbers[0] + len(numbers)))


@pytest.mark.heavy
@pytest.mark.parametrize(("limit", "reverse"), [(None, False), (2, False), (2, True)])
def test_a_slow_reader_of_a_busy_range_commits_in_its_second_attempt(cluster, limit, reverse):
    client, pairs = cluster.client(), []
    churn(cluster, client)

    def read(run):
        pairs.clear()
        yield from scan_into(pairs, run, JOBS, limit, reverse)
        if limit and not reverse:  # A second page starts at another key in each attempt.
            yield from scan_into(pairs, run, KeyRange(pairs[-1][0] + b"\0", JOBS.end), limit)
        yield simulated_work(client, 200_000)

    (transaction,) = start(client, [read], seconds=5)
    finish(cluster, [transaction])
    assert (transaction.error, transaction.run.attempts) == (None, 2)
    assert is_consecutive(pairs)
    assert len(pairs) in ((6, 7) if limit is None else (2,) if reverse else (4,))


def test_a_busy_range_that_exceeds_one_reply_needs_no_reservation():
    cluster = Cluster(hosts=1, shards=3, config=HostConfig(limits=Limits(value_bytes_max=1000, page_bytes_max=8000)))
    client, pairs = cluster.client(), []
    cluster.wait(*[cluster.put(b"jobs/%05d" % number, bytes(1000)) for number in range(20)])

    def update():
        for number in count():
            yield client.core.write(
                PUT, b"jobs/00007", b"%d" % number, ANY_REVISION, client.clock.now_us() + 10_000_000
            )

    def read(run):
        pairs.clear()
        yield from scan_into(pairs, run, JOBS)
        yield simulated_work(client, 200_000)

    client.core.tasks.spawn(update())
    (transaction,) = start(client, [read], seconds=5)
    finish(cluster, [transaction])
    assert (transaction.error, transaction.run.attempts) == (None, 2)
    assert [len(value) == 1000 for _, value in pairs] == [number != 7 for number in range(20)]


def test_a_slow_writer_beats_plain_inserts_into_its_range(cluster):
    client = cluster.client()
    churn(cluster, client)

    def summarize(run):
        pairs = []
        yield from scan_into(pairs, run, JOBS)
        yield simulated_work(client, 60_000)
        run.workspace.put(b"summary", b"%d" % len(pairs), 0)

    (transaction,) = start(client, [summarize], seconds=3)
    finish(cluster, [transaction])
    assert transaction.error is None
    assert cluster.read(b"summary") in (b"6", b"7")


def book(prefix, seats, number, run):
    pairs = []
    yield from scan_into(pairs, run, prefix_range(prefix))
    if len(pairs) < seats:
        run.workspace.put(prefix + b"%d" % number, b"", 0)


def booked(cluster, prefix):
    oracles = [cluster.world.invariants.oracle(shard.shard) for shard in cluster.world.shard_map.shards]
    return sum(key[2:].startswith(prefix) for oracle in oracles for key in oracle.items)


@pytest.mark.parametrize("prefix", [b"seats/", b"{seats}/"])
def test_competing_inserts_take_turns_and_never_exceed_their_limit(cluster, prefix):
    crowd = []
    for first, client in enumerate(routers(cluster, 4)):
        crowd += start(client, [partial(book, prefix, 15, number) for number in range(first, 20, 4)], seconds=10)
    finish(cluster, crowd)
    assert [each.error for each in crowd] == [None] * 20
    assert booked(cluster, prefix) == 15
    assert sum(each.run.attempts for each in crowd) < 4 * 20


@pytest.mark.parametrize("inserts", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_a_split_runs_the_function_again_only_after_an_insert_into_the_child(cluster, writes, inserts):
    (client,) = routers(cluster, 1)
    shard_map, seen, wait = cluster.world.shard_map, [], []
    last = shard_map.shards[-1]
    key = next(
        key
        for key in (b"jobs/%d" % n for n in count())
        if shard_map.locate(key)[0] == last and shard_map.routing_key(key)[:2] > last.key_range.start
    )

    def function(run):
        seen.append([])
        yield from scan_into(seen[-1], run, JOBS)
        while not wait:
            yield simulated_work(client, 10_000)
        if writes:
            run.workspace.put(b"summary", b"", 0)

    (transaction,) = start(client, [function])
    cluster.run(seconds=0.1)
    cluster.split(last.shard, shard_map.routing_key(key)[:2])
    wait.append(inserts and cluster.write(key, b"late"))
    finish(cluster, [transaction])
    assert (transaction.error, seen) == (None, [[], [(key, b"late")]] if inserts else [[]])
