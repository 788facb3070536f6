"""``make test-partitions``: partitions that leave each shard a majority, and all hosts connected through others."""

import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import permutations

import pytest

from shardraft.types import Endpoint
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.partitions.network import address_of, private_network
from tests.partitions.workloads import Workloads
from tests.process.cluster import ProcessCluster

LEARNER, WATCHER = 101, 200
PARTITION_SECONDS, HEALED_SECONDS = 25, 6
"""A partition outlasts every connection timeout and the lifetime of a detour.

Under one-way loss, a connection may take twice ``unacknowledged_ms_max`` to close. One end still receives what the
other sends until that gives up, and only then starts to wait.
"""
OUTAGE_SECONDS_MAX = {"puts": 5, "transactions": 5, "locks": 5, "watch": 10}


def all_but(*links):
    return [pair for pair in permutations(range(1, 6), 2) if pair not in links and pair[::-1] not in links]


PARTITIONS = {
    "one cut link": (3, [(1, 2), (2, 1)]),
    "one-way loss": (3, [(1, 2)]),
    "bridge": (5, all_but((1, 2), (1, 3), (2, 3), (3, 4), (3, 5), (4, 5))),
    "ring": (5, all_but((1, 2), (2, 3), (3, 4), (4, 5), (5, 1))),
}
"""The number of hosts, and the directions that lose all packets. There is one shard per host."""


def start_cluster(stack, network, directory, hosts):
    # The learner prefers host 2, which every partition separates from a leader.
    cluster = ProcessCluster(directory, hosts=hosts, shards=hosts, learners={LEARNER: [2, 1, 3]})
    cluster.endpoints = {node: Endpoint.of(f"{address_of(node)}:7400") for node in cluster.endpoints}
    cluster.processes = {node: cluster.process(node, directory / str(node)) for node in cluster.endpoints}
    stack.callback(cluster.destroy)
    for node, process in cluster.processes.items():
        process.more_arguments = ("--insecure",)
        process.forks = False  # It must inherit the network namespace.
        with network.inside(node):
            cluster.start(node)
    cluster.wait_until_ready()
    eventually(lambda: len({shard.leader for shard in cluster.view().shards}) == hosts, within_seconds=90)
    return cluster


def start_clients(stack, network, cluster, workloads):
    def run(method):
        with open_router(cluster.voter_endpoints, timeout_seconds=2 * PARTITION_SECONDS) as router:
            method(router)

    def watch():
        with network.inside(WATCHER), open_router(str(cluster.endpoints[LEARNER]), timeout_seconds=30) as router:
            workloads.watch(router)

    network.drop([(WATCHER, host) for host in cluster.hosts])  # Otherwise the watch could move to a voter.
    pool = stack.enter_context(ThreadPoolExecutor(5))
    stack.callback(workloads.stop.set)
    watcher = pool.submit(watch)
    eventually(lambda: watcher.done() or workloads.is_watching.is_set(), within_seconds=60)
    methods = workloads.put, workloads.transact, workloads.lock, workloads.lock
    return [watcher, *[pool.submit(run, method) for method in methods]]


def run_for(clients, seconds):
    """Let the clients work, and return the time at the end. Raises the error of a client that fails."""
    for client in wait(clients, seconds, FIRST_EXCEPTION).done:
        client.result()
    return time.monotonic()


@pytest.mark.parametrize("name", PARTITIONS)
def test_clients_get_correct_results_and_short_outages(name, tmp_path, capsys):
    hosts, directions = PARTITIONS[name]
    with ExitStack() as stack:
        network = stack.enter_context(private_network([*range(1, hosts + 1), LEARNER, WATCHER]))
        cluster = start_cluster(stack, network, tmp_path, hosts)
        with open_router(cluster.voter_endpoints, timeout_seconds=30) as router:
            workloads = Workloads(router, hosts)
        clients = start_clients(stack, network, cluster, workloads)
        start = run_for(clients, 3)
        assert all(network.is_connected(*pair) for pair in directions)
        network.drop(directions)
        run_for(clients, PARTITION_SECONDS)
        # Hosts take an open connection as a sign of life, so both ends must have closed by now.
        assert not [pair for pair in directions if network.is_connected(*pair) or network.is_connected(*pair[::-1])]
        network.restore(directions)
        end = run_for(clients, HEALED_SECONDS)
        workloads.stop.set()
        for client in clients:
            client.result()
        cluster.wait_until_ready()
    outages = {kind: workloads.longest_outage(kind, start, end) for kind in OUTAGE_SECONDS_MAX}
    with capsys.disabled():
        print(f"\n{name}: longest outage of", ", ".join(f"{kind} {each:.1f} s" for kind, each in outages.items()))
    assert {kind: each for kind, each in outages.items() if each > OUTAGE_SECONDS_MAX[kind]} == {}
