"""In-memory replicas on simulated hosts: cost, failover, reloads, recovery and all faults."""

from __future__ import annotations

import pytest

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import ChangesRequest, Consistency
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.scenarios.disaster import Aftermath, Disaster
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand, decode_token
from shardraft_router.core.watches.local_replica import ReplicaOptions
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import LEARNER, SHORT_LOG, cut_logs, requests_to, take, watch

ONE_SECOND = Demand(1_000_000)


def open_replica(cluster, client, policy=ONE_SECOND):
    replica = client.core.open_replica(ReplicaOptions(b"w/", policy, 1_000_000), lambda: None)
    client.pump()
    cluster.run_until(lambda: replica.is_loaded)
    return replica


def is_local(client, replica, policy=ONE_SECOND):
    return replica.shard_for(b"w/a", policy, client.clock.now_us()) is not None


def token_of(client):
    return decode_token(client.core.token(Demand(is_causal=True), None))


def test_an_idle_replica_stays_fresh_without_further_polls_beside_a_watch():
    cluster = Cluster(hosts=1, shards=4, learners=(1,))
    cluster.settle()
    client = cluster.client()
    watcher, replica = watch(cluster, b"other/"), open_replica(cluster, client)
    cluster.run(seconds=0.1)
    polls = requests_to(cluster, LEARNER, ChangesRequest)
    for _ in range(500):
        cluster.run(seconds=0.01)
        assert 1000 * client.clock.now_us() < replica.direct_until_ns
    assert len(polls) <= 2
    replica.close()
    cluster.write(b"other/a", b"1")
    assert take(cluster, watcher, 1) == [(b"other/a", b"1")]


def test_a_replica_reloads_after_an_outage_that_outlasts_the_history():
    cluster = Cluster(config=SHORT_LOG)
    cluster.write(b"w/a", b"1")
    client = cluster.world.add_client(RouterLimits())
    replica = open_replica(cluster, client)
    cluster.isolate(client.node)
    cluster.run(seconds=3)
    cluster.wait(cluster.delete(b"w/a"), cluster.put(b"w/b", b"2"))
    cut_logs(cluster)
    assert replica.store.values == {b"w/a": b"1"}
    assert not is_local(client, replica)
    cluster.heal()
    cluster.run_until(lambda: is_local(client, replica) or not is_local(client, replica, Consistency.STALE))
    assert (replica.store.values, replica.reloads) == ({b"w/b": b"2"}, 1)
    assert (replica.store.size_bytes, replica.store.staged_bytes) == (204, 0)


def test_failing_over_to_a_lagging_host_does_not_publish_part_of_a_batch():
    cluster = Cluster(hosts=1, learners=(1,), router=RouterLimits(page_entries_max=1))
    cluster.settle()
    client = cluster.client()
    replica = open_replica(cluster, client)
    cluster.isolate(LEARNER)
    writes = [(PUT, b"w/%d" % number, b"", ANY_REVISION) for number in range(100)]
    client.core.write_atomic(writes, client.clock.now_us() + 5_000_000)
    cluster.run_until(lambda: replica.store.staged_bytes > 0)
    cluster.crash(1)
    polls = requests_to(cluster, LEARNER, ChangesRequest)
    cluster.run_until(lambda: len(polls) > 2)
    assert replica.store.values == {}
    cluster.heal()
    cluster.run_until(lambda: len(replica.store.values) == 100)


def test_a_replica_opens_from_a_learner_while_the_voters_drop_all_packets():
    cluster = Cluster(learners=(1,))
    cluster.write(b"w/a", b"1")
    cluster.settle()
    client = cluster.world.add_client(RouterLimits(), endpoints=(cluster.process(LEARNER).endpoint,))
    cluster.isolate(LEARNER)
    cluster.crash(LEARNER)  # It forgets its proofs.
    cluster.restart(LEARNER)
    cluster.cut_one_way(client.node, 1, 2, 3)
    replica = open_replica(cluster, client, Consistency.STALE)
    assert replica.store.values == {b"w/a": b"1"}
    assert not is_local(client, replica, Demand(10**15))
    cluster.heal()
    cluster.run_until(lambda: is_local(client, replica))


def test_foreign_tokens_and_tokens_from_before_a_recovery_are_not_served_locally():
    cluster = Cluster()
    cluster.write(b"w/a", b"1")
    world, client = cluster.world, cluster.client()
    replica, old = open_replica(cluster, client), token_of(client)
    assert is_local(client, replica, old)
    assert not is_local(client, replica, Demand(None, old.indexes, b"else"))
    Disaster(world).run(lambda: None)
    world.invariants = Aftermath(world)
    world.absent.update(node for node, process in world.processes.items() if not process.is_up)
    cluster.heal()
    cluster.run_until(lambda: is_local(client, replica))
    assert replica.reloads == 1
    assert not is_local(client, replica, old)
    assert is_local(client, replica, token_of(client))


@pytest.mark.seeds
def test_states_ages_and_tokens_hold_under_all_faults():
    checked = simulate(SimulationOptions(seed=1, seconds=5, local_replicas=True)).checked
    assert min(checked[name] for name in ("local_states", "local_ages", "local_tokens")) > 20
