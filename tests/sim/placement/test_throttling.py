"""A throttled host hands its leaderships to faster voters, and gets them back."""

import pytest

from shardraft.errors import Conflict
from shardraft.host.events import DiskSpace
from shardraft.host.throttling.handover import HANDOVERS_MAX
from shardraft.host.turn import DiskUsage
from shardraft.requests import ErrorReply
from shardraft.sim.faults.throttling import KIND, Throttle
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.keys import WorkloadOptions
from tests.sim.cluster import Cluster
from tests.sim.health.test_health import health

LOW = DiskUsage(100 << 20)


def started(**options):
    cluster = Cluster(**{"shards": 6} | options)
    cluster.settle()
    cluster.run(seconds=6)
    return cluster


def throttle(cluster, host):
    return Throttle(cluster.world, cluster.process(host))


def leaders(cluster):
    """Return the leader and the term of each shard."""
    shards = [each.shard for each in cluster.world.shard_map.shards]
    return [(cluster.leader(shard), cluster.term(cluster.leader(shard), shard)) for shard in shards]


def hand_over(cluster, host):
    throttling = throttle(cluster, host)
    cluster.run_until(lambda: not cluster.host(host).leads(), seconds_max=30)
    cluster.settle()
    return throttling


@pytest.mark.heavy
def test_a_throttled_host_spreads_its_leaderships_until_it_has_recovered():
    cluster = started()
    before = cluster.host(1).leads()
    throttling = hand_over(cluster, 1)
    assert [len(cluster.host(host).leads()) for host in (1, 2, 3)] == [0, 3, 3]
    after = leaders(cluster)
    cluster.run(seconds=30)
    assert leaders(cluster) == after
    report = health(cluster)
    assert (report.verdict, [(each.code, each.hosts) for each in report.findings]) == ("healthy", [("throttled", (1,))])
    throttling.end()
    cluster.run_until(lambda: cluster.host(1).leads() == before, seconds_max=30)
    cluster.settle()
    assert health(cluster).findings == ()


@pytest.mark.heavy
def test_nothing_moves_if_all_hosts_are_throttled_and_recover_together():
    cluster = started()
    before, throttlings = leaders(cluster), []
    for host in (1, 2, 3):
        throttlings.append(throttle(cluster, host))
        cluster.run(seconds=0.53)
    cluster.run(seconds=40)
    assert [(each.code, each.hosts) for each in health(cluster).findings] == [("throttled", (1, 2, 3))]
    for throttling in throttlings:
        throttling.end()
    cluster.run(seconds=30)
    assert leaders(cluster) == before
    assert health(cluster).findings == ()


def test_a_long_pause_is_not_throttling():
    cluster = started()
    cluster.process(1).detect_throttling()
    cluster.process(1).pause(20_000_000)
    for _ in range(40):
        cluster.run(seconds=1)
        assert not cluster.host(1).throttling.is_throttled


def test_low_disk_space_outranks_throttling():
    cluster = started(shards=1)
    hand_over(cluster, 1)
    for host in (2, 3):
        cluster.process(host).take(DiskSpace, LOW)
    cluster.run_until(lambda: cluster.leader() == 1)
    after = leaders(cluster)
    cluster.run(seconds=15)
    assert leaders(cluster) == after


def test_a_leader_low_on_disk_space_prefers_a_voter_that_is_not_throttled():
    cluster = started(shards=1)
    hand_over(cluster, 1)
    leader = cluster.leader()
    cluster.process(leader).take(DiskSpace, LOW)
    assert cluster.elect_other_than(leader) != 1


def test_a_requested_transfer_to_a_throttled_host_is_refused_unless_no_other_voter_remains():
    cluster = started(shards=1)
    hand_over(cluster, 1)
    cluster.run(seconds=1)
    refusal = cluster.answer(cluster.transfer(1))
    assert isinstance(refusal.error, Conflict)
    assert "is throttled" in str(refusal.error)
    cluster.crash(5 - cluster.leader())
    cluster.run(seconds=2)
    assert not isinstance(cluster.answer(cluster.transfer(1)), ErrorReply)


def test_a_voter_that_reports_no_timer_delay_gets_no_leadership(monkeypatch):
    cluster = started()
    monkeypatch.setattr(cluster.process(2), "_detects_throttling", True)  # So its detection never starts.
    hand_over(cluster, 1)
    assert [len(cluster.host(host).leads()) for host in (1, 2, 3)] == [0, 2, 4]


@pytest.mark.heavy
def test_many_leaderships_are_handed_over_in_steps():
    cluster = started(shards=3 * (HANDOVERS_MAX + 2))
    throttle(cluster, 1)
    cluster.run_until(lambda: len(cluster.host(1).leads()) <= 2, seconds_max=30)
    assert len(cluster.host(1).leads()) == 2
    cluster.run_until(lambda: not cluster.host(1).leads(), seconds_max=1)


@pytest.mark.seeds
@pytest.mark.parametrize(
    ("seed", "others", "options"),
    [
        (1, (), {}),
        (2, (), {"planner": True, "spares": 1}),
        (3, ("pause", "slow link", "worsen network", "slow disk", "cut between two"), {}),
        (4, ("crash any", "isolate", "hang disk", "fill disk"), {"hosts": 5}),
    ],
)
def test_seeds_with_a_throttled_host(seed, others, options):
    workload = WorkloadOptions(clients=1)
    report = simulate(SimulationOptions(seed=seed, seconds=60, kinds=(KIND, *others), workload=workload, **options))
    assert report.faults_by_kind["handovers"]
