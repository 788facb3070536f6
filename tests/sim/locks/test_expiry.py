"""Scenarios for log time, expiring keys and locks."""

from __future__ import annotations

import pytest

from shardraft.errors import LeaseLost
from shardraft.kv.commands import ANY_REVISION, PUT, PUT_EXPIRING, with_ttl
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Claim
from tests.sim.cluster import Cluster


def with_a_key(ttl_ms: int, hosts: int = 3) -> tuple[Cluster, float]:
    cluster = Cluster(hosts=hosts, shards=1)
    cluster.write(b"permanent", b"")
    client, began_ms = cluster.client(), cluster.now_ms
    call = client.core.write(PUT_EXPIRING, b"key", with_ttl(ttl_ms), ANY_REVISION, client.clock.now_us() + 10**7)
    client.pump()
    cluster.wait(call)
    return cluster, began_ms


def has_expired(cluster: Cluster) -> bool:
    return bool(cluster.world.invariants.oracle(1).expired)


def expiry_ms(cluster: Cluster) -> float:
    cluster.run_until(lambda: has_expired(cluster), seconds_max=60)
    return cluster.now_ms


@pytest.mark.parametrize("hosts", [1, 3])
def test_a_key_expires_on_time_in_a_quiescent_shard(hosts: int) -> None:
    cluster, began_ms = with_a_key(5_000, hosts)
    assert 4_995 <= expiry_ms(cluster) - began_ms < 5_100


def test_elections_do_not_stop_the_time_of_an_idle_shard() -> None:
    cluster, began_ms = with_a_key(9_000)
    for _ in range(4):
        cluster.run(seconds=2)
        leader = cluster.elect()
        cluster.crash(leader)
        cluster.elect_other_than(leader)
        cluster.restart(leader)
    assert 8_990 <= expiry_ms(cluster) - began_ms < 11_000


@pytest.mark.parametrize("hosts", [1, 3])
def test_log_time_does_not_advance_while_all_hosts_are_paused(hosts: int) -> None:
    cluster, began_ms = with_a_key(5_000, hosts)
    cluster.run(seconds=2)
    for process in cluster.world.voters():
        process.pause(20_000_000)
    assert 24_990 <= expiry_ms(cluster) - began_ms < 27_000


def test_a_restart_of_all_hosts_forgets_only_the_time_that_was_not_logged() -> None:
    cluster, began_ms = with_a_key(25_000)
    cluster.run(seconds=22)
    cluster.crash(1, 2, 3)
    cluster.restart(1, 2, 3)
    assert 25_000 <= expiry_ms(cluster) - began_ms < 29_000


def claim_of(cluster: Cluster, ttl_ms: int) -> Claim:
    client = cluster.client()
    claim = client.core.locks.claim(b"lock", b"", ttl_ms, 10**7, NEVER_US, lambda: None)
    client.pump()
    cluster.run_until(lambda: claim.fencing > 0)
    return claim


@pytest.mark.parametrize("phase_seconds", [0.1, 0.9, 1.6])
def test_a_lock_with_a_ttl_of_five_seconds_survives_an_unresponsive_leader(phase_seconds: float) -> None:
    cluster = Cluster(shards=1)
    cluster.write(b"key", b"")
    claim = claim_of(cluster, 5_000)
    cluster.run(seconds=phase_seconds)
    cluster.process(cluster.elect()).pause(60_000_000)
    cluster.run(seconds=10)
    assert claim.holds(cluster.client().clock.now_us())


def test_a_partitioned_holder_loses_the_lock_and_a_waiter_queues_again() -> None:
    cluster = Cluster(shards=1)
    cluster.write(b"key", b"")
    holder, waiter = claim_of(cluster, 1_000), claim_of(cluster, 1_000)
    first_key = waiter.key
    cluster.run(seconds=0.1)
    cluster.cut_one_way(cluster.client().node, 1, 2, 3)
    cluster.run(seconds=1)
    assert isinstance(holder.error, LeaseLost)
    cluster.run(seconds=15)
    cluster.heal()
    cluster.run_until(lambda: waiter.is_acquired)
    assert waiter.key != first_key


@pytest.mark.heavy
def test_lock_renewals_overtake_queued_writes() -> None:
    cluster = Cluster(shards=1, router=RouterLimits(batch_operations_max=1))  # So that the writes form a backlog.
    cluster.write(b"key", b"")
    claim, client = claim_of(cluster, 150), cluster.client()
    deadline_us = client.clock.now_us() + 10**7
    calls = [client.core.write_atomic([(PUT, b"key", b"", ANY_REVISION)], deadline_us) for _ in range(800)]
    client.pump()
    cluster.run(seconds=0.2)
    assert not calls[-1].done
    assert claim.holds(client.clock.now_us())


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(8))
def test_lock_guarantees_hold_under_faults(seed: int) -> None:
    report = simulate(SimulationOptions(seed=seed, seconds=6.0, locks=True))
    assert report.checked["locks_taken"] + report.checked["keys_expired"] > 0
