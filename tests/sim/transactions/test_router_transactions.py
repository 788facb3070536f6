"""The router's side of transactions across shards, against real hosts in simulated time."""

from functools import partial
from itertools import count
from random import Random
from statistics import mean

import pytest

from shardraft.errors import Conflict, DeadlineExceeded
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, PUT
from shardraft.requests import Consistency
from shardraft.requests.error_texts import KEY_HELD
from shardraft.sim.disk import LOG_COMMIT_US
from shardraft.sim.workloads.transactions import simulated_work
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import UNKNOWN_INDEX, Demand, decode_token
from shardraft_router.core.transactions.blocked_calls import PROBES_MAX, RETRY_US
from shardraft_router.core.transactions.runs import SNAPSHOT_AFTER_LOSSES
from tests.sim.cluster import Cluster
from tests.sim.transactions.test_contention import finish, start
from tests.sim.transactions.test_reservations import cost_per_commit, repeat, routers


@pytest.fixture
def cluster():
    cluster = Cluster(hosts=1, shards=3, router=RouterLimits(session_window_max=16, transactions_in_flight_max=4))
    cluster.settle()
    return cluster


def key_in(cluster, shard, name=b"k"):
    keys = (b"%s/%d" % (name, number) for number in count())
    return next(key for key in keys if cluster.world.shard_map.locate(key)[0].shard == shard)


def batch(cluster, keys, condition=ANY_REVISION):
    client = cluster.client()
    call = client.core.write_atomic([(PUT, key, b"new", condition) for key in keys], client.clock.now_us() + 10_000_000)
    client.pump()
    return call


def transfer(keys, run):
    yield from run.read(run.workspace, keys)
    for key, amount in zip(keys, [1 - len(keys), *[1] * (len(keys) - 1)], strict=True):
        run.workspace.put(key, b"%d" % (int(run.workspace.value_of(key) or 0) + amount), 0)


def test_a_batch_reports_revisions_and_conflicts_and_its_token_covers_every_shard(cluster):
    first, second, third = (key_in(cluster, shard) for shard in (1, 2, 3))
    cluster.wait(written := batch(cluster, [third, first]))
    indexes = decode_token(cluster.client().core.token(Demand(is_causal=True), None)).indexes
    assert all(0 < indexes[shard] < UNKNOWN_INDEX for shard in (1, 3))
    cluster.wait(read := cluster.get(third), refused := batch(cluster, [second, third], ABSENT))
    assert read.revisions[0] == written.revisions[0]
    assert (type(refused.error), refused.error.key, cluster.read(second)) == (Conflict, third, None)


def test_transactions_wait_in_their_own_queue(cluster):
    keys = [key_in(cluster, 1), key_in(cluster, 2)]
    calls = [batch(cluster, keys) for _ in range(20)]
    cluster.write(key_in(cluster, 1, b"plain"), b"")
    assert sum(call.sent and not call.done for call in calls) == 4
    cluster.wait(*calls)
    assert not any(call.error for call in calls)


@pytest.mark.heavy
def test_a_blocked_key_delays_no_other_key(cluster):
    client, host, stuck = cluster.client(), cluster.host(1), key_in(cluster, 2)
    batch(cluster, [key_in(cluster, 1), stuck])
    while not host.voters[2].proposed_steps:  # Once ``Prepare`` is applied, ``Apply`` follows in the same turn.
        cluster.run(seconds=0.0001)
    host.voters[1]._stop(host.voters[1].raft.now_us)
    cluster.run(seconds=1.5)

    def calls_for(key):
        deadline_us, other = client.clock.now_us() + 2_000_000, key_in(cluster, 3)
        return [
            client.core.write(PUT, key, b"v", ANY_REVISION, deadline_us),
            client.core.read(key, Consistency.LINEARIZABLE, deadline_us),
            client.core.write_atomic([(PUT, each, b"v", ANY_REVISION) for each in (key, other)], deadline_us),
        ]

    blocked = []
    for _ in range(20):  # More calls than fit in the session's window or the limit on requests in flight.
        blocked += calls_for(stuck)
        free, began_ms = calls_for(key_in(cluster, 2, b"free")), cluster.now_ms
        client.pump()
        cluster.wait(*free)
        assert not any(call.error for call in free)
        assert cluster.now_ms - began_ms < 50
    before = host.outbox.counters.read_requests
    cluster.run(seconds=10 * RETRY_US / 1e6)
    assert 0 < host.outbox.counters.read_requests - before <= 11 * PROBES_MAX
    cluster.wait(*blocked)
    assert all(isinstance(call.error, DeadlineExceeded) and KEY_HELD in str(call.error) for call in blocked)


@pytest.mark.heavy
def test_work_per_commit_does_not_grow_with_the_number_of_routers(cluster):
    accounts, random = [key_in(cluster, shard) for shard in (1, 2, 3)], Random(1)
    pairs = {}

    def function(run):
        return transfer(pairs.setdefault(run, random.sample(accounts, 2)), run)

    few, many = cost_per_commit(cluster, function, 10, 2), cost_per_commit(cluster, function, 40, 2)
    assert many[0] < 1.3 * few[0]
    assert many[1] < 1.3 * few[1]
    assert sum(int(cluster.read(key)) for key in accounts) == 0


@pytest.mark.heavy
def test_large_transactions_finish_while_small_transactions_continue(cluster):
    size, workers = 60, 6
    accounts, random, pairs, done = [b"account/%d" % number for number in range(size)], Random(1), {}, []
    for client in routers(cluster, workers):
        repeat(client, lambda run: transfer(pairs.setdefault(run, random.sample(accounts, 2)), run), 10**6, done)
    cluster.run_until(lambda: len(done) > workers)
    assert finish(cluster, start(cluster.client(), [partial(transfer, accounts)], seconds=2))
    before = len(done)
    cluster.run_until(lambda: len(done) > before + workers)
    [audit] = start(cluster.client(), [lambda run: run.read(run.workspace, accounts)], seconds=2)
    assert finish(cluster, [audit])
    assert audit.run.attempts <= SNAPSHOT_AFTER_LOSSES + 1
    assert sum(int(audit.run.workspace.value_of(key)) for key in accounts) == 0


def test_two_keys_that_are_never_both_absent_are_never_read_as_both_absent(cluster):
    here, there = key_in(cluster, 1), key_in(cluster, 2)
    cluster.write(there, b"")
    core, seen = cluster.client().core, []

    def look(run):
        yield from run.read(run.workspace, [here])
        if run.attempts == 1:
            yield core.write_atomic([(PUT, here, b"", ABSENT), (DELETE, there, b"", ANY_REVISION)], run.deadline_us)
        yield from run.read(run.workspace, [there])
        seen.append([run.workspace.value_of(here), run.workspace.value_of(there)])

    assert finish(cluster, start(cluster.client(), [look]))
    assert seen == [[None, None], [b"", None]]


def test_a_map_of_one_shard_does_not_rule_out_transactions_across_shards():
    """Other routers may know of a split that this router has not learned of yet."""
    cluster = Cluster(hosts=1, splits=True)
    cluster.settle()
    client = cluster.client()
    cluster.write(b"before", b"")
    child = cluster.split(1, b"\x02\x00")
    absent = [key_in(cluster, 1, name) for name in (b"a", b"b")]
    cluster.settle()
    log = cluster.host(1).voters[1].log
    last_index = log.last_index

    def look(run):
        yield from run.read(run.workspace, absent)
        cluster.delete(absent[0], via=1)  # After an unseen deletion, a second read cannot validate absent keys.
        yield simulated_work(client, 50_000)

    assert finish(cluster, start(client, [look]))
    assert client.core.shard_map.shard_by_id(child) is None
    assert log.last_index > last_index + 1, "only a snapshot read, which takes holds, checks both keys at one moment"


@pytest.mark.heavy
def test_slow_commits_cause_no_extra_attempts():
    cluster, done = Cluster(shards=4), []
    cluster.settle()
    cluster.world.network.quality.delay_us = 15_000
    for client in routers(cluster, 4):
        repeat(client, partial(transfer, [key_in(cluster, shard) for shard in (1, 2, 3, 4)]), 2, done)
    cluster.run_until(lambda: len(done) == 8, seconds_max=60)
    assert sum(each.run.attempts for each in done) <= 2.2 * len(done)


def slow_snapshot_read(seconds):
    """Start a snapshot read of four shards that takes about ``seconds``. Returns the cluster and the call."""
    cluster = Cluster(hosts=1, shards=4, router=RouterLimits(silence_ms_max=100, unanswered_ms_max=200))
    cluster.settle()
    keys, client = [key_in(cluster, shard) for shard in (1, 2, 3, 4)], cluster.client()
    cluster.wait(batch(cluster, keys))
    cluster.settle()
    cluster.process(1).disk.log_slowness = int(seconds * 1e6 / (len(keys) + 1) / mean(LOG_COMMIT_US))
    call = client.core.read_snapshot(keys, client.clock.now_us() + 10_000_000)
    client.pump()
    return cluster, call


@pytest.mark.parametrize("has_other_replies", [False, True])
def test_a_snapshot_read_finishes_although_it_takes_longer_than_the_router_waits_for_a_reply(has_other_replies):
    cluster, call = slow_snapshot_read(seconds=0.6)
    while not call.done:
        if has_other_replies:
            cluster.get(b"other", stale=True)
        cluster.run(seconds=0.05)
    assert (call.error, call.values) == (None, [b"new"] * 4)


def test_a_slow_snapshot_read_does_not_delay_the_detection_of_a_silent_host():
    cluster, call = slow_snapshot_read(seconds=3)
    cluster.run(seconds=1.5)
    [link] = cluster.client().core._links.up_voters()
    cluster.run_until(lambda: bool(link.pending))  # The read may be between two attempts.
    cluster.process(1).pause(5_000_000)
    cluster.get(b"other")
    cluster.run_until(lambda: not link.up, seconds_max=0.15)
    assert not call.done
