"""Readiness, the health verdict and operator compaction on simulated hosts."""

from __future__ import annotations

import attrs
import pytest

from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import view_of
from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.host.watches.history import PIN_US
from shardraft.requests import CompactRequest, Readiness, StatusRequest
from shardraft.sim.operators.probes import Probes
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.world import World
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import take, watch

SLOW_SNAPSHOTS = HostConfig(limits=Limits(snapshot_bytes_per_second_max=10_000, ready_grace_ms=2_000))


def ask(cluster, node, request):
    replies = []
    cluster.world.operator.forward(cluster.process(node), request, replies.append)
    cluster.run_until(lambda: bool(replies))
    return replies[0]


def readiness(cluster, node):
    return ask(cluster, node, StatusRequest(0)).readiness


def await_ready(cluster, node, seconds_max=30):
    cluster.run_until(lambda: readiness(cluster, node).ready, seconds_max=seconds_max)


def compact(cluster):
    return [ask(cluster, node, CompactRequest(0, 1, 5_000)) for node in cluster.holders()]


def health(cluster, can_stop=None):
    replies = [ask(cluster, node, StatusRequest(0)) for node in cluster.holders()]
    return health_of(view_of(replies, cluster.world.shard_map), can_stop)


def leave_host_3_behind(cluster):
    for number in range(50):
        cluster.write(b"%d" % number, bytes(1000))
    cluster.run(seconds=2)
    compact(cluster)


@pytest.mark.heavy
@pytest.mark.parametrize("lease_ms", [0, 400])
def test_a_voter_is_not_ready_until_it_has_its_snapshot_even_across_an_election(lease_ms):
    cluster = Cluster(config=attrs.evolve(SLOW_SNAPSHOTS, raft=RaftConfig(lease_ms=lease_ms)))
    cluster.settle()
    cluster.crash(3)
    leave_host_3_behind(cluster)
    cluster.restart(3)
    assert not readiness(cluster, 3).ready
    cluster.run(seconds=2.5)
    reason = "it is catching up on shard 1"
    assert readiness(cluster, 3) == Readiness(False, "catching-up", reason, strict_reason=reason)
    assert [health(cluster, host).can_stop.safe for host in (1, 2, 3)] == [False, False, True]
    assert health(cluster).verdict == "degraded"
    cluster.transfer(3 - cluster.leader())
    await_ready(cluster, 3)
    assert cluster.get_everywhere(b"49") == bytes(1000)
    cluster.run_until(lambda: health(cluster).verdict == "healthy")


@pytest.mark.heavy
def test_a_ready_voter_that_falls_behind_is_not_ready_during_its_snapshot():
    cluster = Cluster(config=SLOW_SNAPSHOTS)
    await_ready(cluster, 3)
    cluster.isolate(3)
    leave_host_3_behind(cluster)
    cluster.heal()
    cluster.run_until(lambda: not readiness(cluster, 3).ready)
    await_ready(cluster, 3)
    assert cluster.get_everywhere(b"49") == bytes(1000)


def test_hosts_can_be_started_one_by_one():
    cluster = Cluster()
    cluster.write(b"key", b"value")
    cluster.crash(1, 2, 3)
    cluster.restart(1)
    cluster.run(seconds=Limits().ready_grace_ms / 1000 - 1)
    assert readiness(cluster, 1).reason == "it is waiting for a leader of shard 1"
    await_ready(cluster, 1, seconds_max=2)
    assert [finding.code for finding in health(cluster).findings] == ["no-quorum"]
    cluster.restart(2)
    await_ready(cluster, 2, seconds_max=3)


def run_asking_peers(cluster, node, seconds):
    """Run, and pass the other hosts' status to host ``node`` whenever it needs that, as its server does."""
    for _ in range(seconds):
        cluster.run(seconds=1)
        check, clock = cluster.host(node).readiness, cluster.process(node).clock
        if check.needs_peer_status(clock.now_us()):
            for peer in set(cluster.holders()) - {node}:
                check.peer_reported(ask(cluster, peer, StatusRequest(0)), clock.now_us())


@pytest.mark.parametrize("ending", ["the peers connect", "the cluster stops"])
def test_a_host_that_only_sees_a_working_cluster_is_not_ready(ending):
    cluster = Cluster()
    cluster.write(b"key", b"value")
    cluster.crash(3)
    cluster.world.peers.leave_half_open([(1, 3), (2, 3)])
    cluster.restart(3)
    run_asking_peers(cluster, 3, 30)
    assert readiness(cluster, 3).code == "catching-up"
    assert "other hosts have a leader of shard 1" in readiness(cluster, 3).reason
    if ending == "the peers connect":
        cluster.heal()
        await_ready(cluster, 3, seconds_max=3)
        assert not cluster.host(3).readiness.needs_peer_status(cluster.process(3).clock.now_us() + 10**7)
    else:
        cluster.crash(2)
        run_asking_peers(cluster, 3, 13)
        assert readiness(cluster, 3).ready


def test_a_minority_of_hosts_becomes_ready_although_they_see_each_other():
    cluster = Cluster(spares=2)
    for host in (4, 5):
        cluster.change_members(add=host)
    cluster.crash(1, 2, 3, 4, 5)
    for host in (1, 2):
        cluster.restart(host)
        run_asking_peers(cluster, host, 11)
        assert readiness(cluster, host).ready


@pytest.mark.heavy
def test_a_host_stays_ready_while_it_gains_and_loses_a_replica():
    cluster = Cluster(spares=1, config=SLOW_SNAPSHOTS)
    leave_host_3_behind(cluster)
    cluster.request_members(add=4, remove=3)

    def is_replaced():
        assert all(readiness(cluster, node).ready for node in (3, 4))
        return cluster.holders() == [1, 2, 4]

    cluster.run_until(is_replaced, seconds_max=30)


def test_a_diverged_voter_is_not_ready_and_counts_as_missing():
    cluster = Cluster()
    await_ready(cluster, 3)
    cluster.host(3).voters[1]._stop(cluster.process(3).clock.now_us())
    assert readiness(cluster, 3).code == "diverged"
    assert {finding.code for finding in health(cluster).findings} == {"diverged", "replicas-missing"}


def test_a_follower_whose_disk_hangs_is_unhealthy_although_it_barely_lags():
    cluster = Cluster()
    cluster.settle()
    follower = cluster.leader() % 3 + 1
    cluster.process(follower).disk.hang(log=True, state=True)
    cluster.write(b"key", b"value")
    cluster.run(seconds=2.5)
    assert readiness(cluster, follower).ready
    cluster.run(seconds=1)
    assert [host for host in (1, 2, 3) if health(cluster, host).can_stop.safe] == [follower]
    assert [finding.code for finding in health(cluster).findings] == ["disk-stalled"]
    cluster.process(follower).disk.release()
    cluster.run_until(lambda: health(cluster).verdict == "healthy")


def test_a_refusal_makes_a_process_unready_only_while_no_peer_accepts_it():
    cluster = Cluster(hosts=1, learners=(1,))
    await_ready(cluster, 101)
    for node in (1, 101):
        cluster.host(node).readiness.refusals["elsewhere:1"] = "another cluster"
        assert readiness(cluster, node).ready
    cluster.crash(1)
    cluster.run_until(lambda: readiness(cluster, 101).code == "refused")


@pytest.mark.heavy
def test_compaction_spares_the_position_of_a_watch_for_a_limited_time():
    cluster = Cluster()
    cluster.write(b"old", bytes(50_000))
    watcher = watch(cluster)
    cluster.run(seconds=3 * PIN_US / 1e6)
    cluster.write(b"unrelated", b"")
    watcher.close()
    assert 0 < max(reply.log_bytes for reply in compact(cluster)) < 50_000
    resumed = watch(cluster, token=watcher.token)
    cluster.write(b"w/a", b"1")
    assert take(cluster, resumed, 1) == [(b"w/a", b"1")]
    resumed.close()
    cluster.run(seconds=2.1 * PIN_US / 1e6)
    assert [reply.log_bytes for reply in compact(cluster)] == [0, 0, 0]


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(3))
def test_watches_survive_an_operators_compactions(seed):
    options = SimulationOptions(seed=seed, probes=True, watchers=2, learners=(), seconds=6, faults=False)
    world = World(attrs.evolve(options, config=HostConfig()))
    probes = Probes(world)
    world.start()
    probes.tick()
    world.run(options.seconds)
    assert probes.counts["compactions_requested"]
    assert world.watchers.counts["changes_watched"]
    assert world.watchers.counts["watches_compacted"] == 0


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(6))
def test_readiness_is_reported_correctly_under_faults(seed):
    checked = simulate(SimulationOptions(seed=seed, probes=True, spares=seed % 2, seconds=8)).checked
    assert checked["probes_ready"]
    assert checked["probes_not_ready"]
