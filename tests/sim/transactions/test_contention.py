"""Transactions that compete for keys, measured in simulated time."""

from functools import partial

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.transactions import SimTransaction, simulated_work
from shardraft_router.core import RouterLimits
from shardraft_router.core.transactions.runs import TURN_US_MAX, TURN_US_MIN
from tests.sim.cluster import Cluster

KEY = b"{a}/count"


@pytest.fixture
def cluster():
    cluster = Cluster(hosts=1)
    cluster.write(KEY, b"0")
    return cluster


def increment(run, key=KEY, also_reads=(), work=lambda run: ()):
    yield from run.read(run.workspace, [key, *also_reads])
    yield from work(run)
    run.workspace.put(key, b"%d" % (int(run.workspace.value_of(key) or 0) + 1), 0)


def start(client, functions, seconds=60):
    transactions = [SimTransaction(client, round(seconds * 1e6)) for _ in functions]
    for transaction, function in zip(transactions, functions, strict=True):
        client.core.tasks.spawn(transaction.perform(function))
    client.pump()
    return transactions


def finish(cluster, transactions):
    """Run until all ``transactions`` have ended, and return the number of commits per simulated millisecond."""
    began_ms = cluster.now_ms
    cluster.run_until(lambda: all(each.run.committed or each.error for each in transactions), seconds_max=61)
    return sum(each.run.committed for each in transactions) / (cluster.now_ms - began_ms)


@pytest.mark.heavy
def test_a_thousand_contenders_keep_the_throughput_of_ten(cluster):
    few = finish(cluster, start(cluster.client(), [increment] * 10))
    crowd = start(cluster.client(), [increment] * 1000)
    assert finish(cluster, crowd) > few / 2
    assert max(each.run.attempts for each in crowd) == 2
    assert cluster.read(KEY) == b"1010"


@pytest.mark.heavy
def test_throughput_holds_when_the_queue_is_longer_than_the_timeout(cluster):
    client, crowd = cluster.client(), []
    rate = finish(cluster, start(client, [increment] * 10))
    for _ in range(400):
        crowd += start(client, [increment], seconds=10 / rate / 1000)
        cluster.run(seconds=1 / rate / 4000)
    finish(cluster, crowd)
    assert sum(each.run.committed for each in crowd) > 400 / 4 * 0.7
    assert not client.core.transactions.queues.by_key


def test_transactions_that_only_share_a_read_commit_in_one_entry(cluster):
    oracle = cluster.world.invariants.oracle(1)
    before = oracle.applied_index
    crowd = start(cluster.client(), [partial(increment, key=b"{a}%d" % n, also_reads=[KEY]) for n in range(50)])
    finish(cluster, crowd)
    assert {(each.run.attempts, each.error) for each in crowd} == {(1, None)}
    assert oracle.applied_index == before + 1


def test_a_read_only_transaction_writes_nothing(cluster):
    oracle = cluster.world.invariants.oracle(1)
    before = oracle.applied_index
    assert finish(cluster, start(cluster.client(), [lambda run: run.read(run.workspace, [KEY, b"{a}absent"])]))
    assert oracle.applied_index == before


def test_a_stalled_function_loses_its_turn(cluster):
    client = cluster.client()
    stalls = partial(increment, work=lambda run: [simulated_work(client, 5_000_000)] if run.attempts == 2 else [])
    crowd = start(client, [increment, stalls, increment])
    cluster.run(seconds=2 * TURN_US_MIN / 1e6)
    assert [each.run.committed for each in crowd] == [True, False, True]
    finish(cluster, crowd)
    assert cluster.read(KEY) == b"3"


def test_functions_that_all_outlast_their_turn_still_commit(cluster):
    client = cluster.client()
    slow = partial(increment, work=lambda run: [simulated_work(client, TURN_US_MAX + 500_000)])
    finish(cluster, start(client, [slow] * 4))
    assert cluster.read(KEY) == b"4"


def test_a_slow_router_does_not_wait_for_a_busy_one_to_finish(cluster):
    other = cluster.world.add_client(RouterLimits())
    crowd = start(cluster.client(), [increment] * 500)
    assert finish(cluster, start(other, [partial(increment, work=lambda run: [simulated_work(other, 30_000)])]))
    assert sum(each.run.committed for each in crowd) < 400
    cluster.run(seconds=0.02)
    assert not cluster.host(1).reservations.queues


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.seeds) for seed in range(1, 6))])
def test_contention_among_faults(seed):
    report = simulate(SimulationOptions(seed=seed, seconds=6.0 if seed else 2.0, learners=(), contention=True))
    assert all(report.checked[kind] for kind in ("transfers", "audits", "additions", "batches", "prefix_deletions"))
