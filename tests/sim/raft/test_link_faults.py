"""Hosts and learners recover from slow links, and from connections that the network drops silently."""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.sim.faults.links import LinkFaults
from shardraft.sim.faults.schedule import name_of
from shardraft.sim.network import Direction, LinkQuality, both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from tests.sim.cluster import Cluster
from tests.sim.soak import LINKS

LEARNER = 101
LARGE = b"v" * 20_000


def narrow(cluster: Cluster, directions: list[Direction], bytes_per_second: int) -> None:
    for direction in directions:
        cluster.world.network.special[direction] = LinkQuality(bytes_per_second=bytes_per_second)


@pytest.mark.heavy
@pytest.mark.parametrize("log_bytes_max", [80_000, 1 << 20], ids=["by copies", "by entries"])
def test_a_learner_catches_up_over_a_slow_link_while_its_shard_takes_other_writes(log_bytes_max: int) -> None:
    """A value takes one second to arrive, which is the timeout for a silent parent. A snapshot chunk may take two."""
    limits = Limits(log_bytes_max=log_bytes_max, flush_age_ms_max=100)
    cluster = Cluster(learners=(1,), config=HostConfig(limits=limits), seed=4)
    cluster.elect()
    cluster.crash(LEARNER)
    for number in range(20):
        cluster.write(b"k%d" % number, LARGE)
    narrow(cluster, both_ways([LEARNER], [1, 2, 3]), bytes_per_second=20_000)
    cluster.restart(LEARNER)
    cluster.run(seconds=5)
    learner = cluster.process(LEARNER)
    assert not cluster.world.is_caught_up(learner)
    for number in range(20):
        cluster.write(b"meanwhile %d" % number, b"small")
        cluster.run(seconds=0.5)
    cluster.run_until(lambda: cluster.world.is_caught_up(learner), seconds_max=60)
    assert cluster.get_everywhere(b"k7") == LARGE
    assert (cluster.world.snapshots_installed > 0) is (log_bytes_max == 80_000)


def test_a_large_value_commits_although_sending_it_outlasts_an_election_timeout() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    term = cluster.term(leader)
    narrow(cluster, both_ways([leader], cluster.followers()), bytes_per_second=5_000)
    write = cluster.put(b"k", LARGE, timeout_seconds=30)
    cluster.wait(write)
    assert write.error is None
    assert cluster.term(leader) == term


def test_hosts_reconnect_when_their_connections_are_dropped_silently() -> None:
    cluster = Cluster(learners=(1,))
    cluster.elect()
    cluster.write(b"k", b"before")
    nodes = [1, 2, 3, LEARNER]
    assert cluster.world.swallow([(one, other) for one in nodes for other in nodes if one != other]) > 6
    write = cluster.put(b"k", b"after", timeout_seconds=30)
    cluster.run_until(lambda: write.done, seconds_max=8)
    assert write.error is None
    cluster.settle()
    assert cluster.get_everywhere(b"k") == b"after"


def test_a_learner_reconnects_when_only_its_messages_to_the_parent_are_lost() -> None:
    cluster = Cluster(learners=(1,), config=HostConfig(limits=Limits(feed_bytes_in_flight_max=10_000)))
    cluster.elect()
    cluster.write(b"k", b"before")
    assert cluster.world.swallow([(LEARNER, host) for host in (1, 2, 3)]) == 1
    for number in range(5):
        cluster.write(b"k", b"%d" % number + LARGE)
    cluster.run(seconds=1)
    assert not cluster.world.is_caught_up(cluster.process(LEARNER))
    cluster.settle()


@pytest.mark.heavy
@pytest.mark.parametrize(("seed", "kinds"), [(2, LINKS[:2]), (30, LINKS[:1])])
def test_worlds_with_bad_links_recover(seed: int, kinds: tuple[str, ...]) -> None:
    report = Simulation(SimulationOptions(seed=seed, seconds=8.0, kinds=kinds)).run()
    assert report.acknowledged > 0
    assert set(kinds) <= set(report.faults_by_kind)


def test_link_faults_are_injected_only_when_kinds_names_them() -> None:
    faults = Simulation(SimulationOptions(seed=1)).faults
    assert tuple(map(name_of, LinkFaults(faults).kinds)) == LINKS
    assert set(LINKS).isdisjoint(map(name_of, faults.kinds()))
