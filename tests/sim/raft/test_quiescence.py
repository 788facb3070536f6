"""Scenarios with many quiescent groups: the elections that a host's crash and restart cause."""

from __future__ import annotations

import pytest

from shardraft.types import HostId, ShardId, Term
from tests.sim.cluster import Cluster

SHARDS = 40


def terms(cluster: Cluster, node: HostId) -> dict[ShardId, Term]:
    return {shard: voter.raft.term for shard, voter in cluster.host(node).voters.items()}


def all_are_quiescent(cluster: Cluster) -> bool:
    rafts = [
        voter.raft
        for process in cluster.world.processes.values()
        if process.host
        for voter in process.host.voters.values()
    ]
    return all(
        raft.leading.quiescence.is_quiescent if raft.leading else raft.quiescent_contact is not None for raft in rafts
    )


def settled_cluster() -> Cluster:
    cluster = Cluster(shards=SHARDS)
    cluster.settle()
    cluster.run_until(lambda: all_are_quiescent(cluster))
    return cluster


@pytest.mark.heavy
def test_a_host_that_dies_and_returns_costs_one_election_per_shard_that_it_led() -> None:
    cluster = settled_cluster()
    dead = cluster.elect()
    survivor = next(node for node in (1, 2, 3) if node != dead)
    led = set(cluster.host(dead).leads())
    before = terms(cluster, survivor)
    cluster.crash(dead)
    cluster.run(seconds=3)
    after = terms(cluster, survivor)
    assert all(after[shard] > before[shard] for shard in led)
    assert all(after[shard] == before[shard] for shard in set(before) - led), "nobody else had a reason to ask"
    assert sum(after[shard] - before[shard] for shard in led) <= 2 * len(led)
    cluster.run_until(lambda: all_are_quiescent(cluster))
    cluster.restart(dead)
    cluster.run(seconds=3)
    assert terms(cluster, survivor) == after, "its return costs no election at all"
    cluster.run_until(lambda: set(cluster.host(dead).leads()) == led and all_are_quiescent(cluster))


@pytest.mark.heavy
def test_a_partitioned_leader_of_quiescent_groups_is_replaced_and_becomes_a_follower() -> None:
    cluster = settled_cluster()
    cut = cluster.elect()
    led = set(cluster.host(cut).leads())
    cluster.isolate(cut)
    cluster.run(seconds=3)
    assert cluster.host(cut).leads() == ()
    successors = [node for node in (1, 2, 3) if node != cut]
    assert led <= {shard for node in successors for shard in cluster.host(node).leads()}
    cluster.heal()
    cluster.settle()
    cluster.write(b"k", b"v")
    assert cluster.read(b"k") == b"v"
    cluster.run_until(lambda: all_are_quiescent(cluster))
