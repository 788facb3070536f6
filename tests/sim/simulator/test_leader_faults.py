"""Faults that target leaders produce the intended situations, and the simulator detects overlapping leader leases."""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.raft.read_index import LeaderLease
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from tests.sim.cluster import Cluster

WITH_LEASES = HostConfig(raft=RaftConfig(lease_ms=400))


def log_events_of(kind: str, *, hosts: int = 3, spares: int = 0, seed: int = 1) -> list[str]:
    """Run a simulation with only one kind of fault, and return its trace lines without their times."""
    lines: list[str] = []
    world = SimulationOptions(seed=seed, hosts=hosts, spares=spares, shards=1, learners=(), seconds=10.0, kinds=(kind,))
    Simulation(world, lines.append).run()
    return [line.split(maxsplit=1)[1] for line in lines]


def position_of(start: str, log_events: list[str], first: int = 0) -> int:
    return next(position for position, event in enumerate(log_events) if position >= first and event.startswith(start))


@pytest.mark.heavy
def test_a_silenced_leader_is_replaced_before_it_is_reconnected() -> None:
    log_events = log_events_of("silence leader")
    silenced = position_of("silence 1", log_events)
    elected = min(position_of(f"{host} leads", log_events, silenced) for host in (2, 3))
    assert elected < position_of("uncut 1>", log_events, silenced)


@pytest.mark.heavy
def test_restart_followers_restarts_the_preferred_leader_while_another_host_leads() -> None:
    log_events = log_events_of("restart followers")
    moved = next(
        position for position, event in enumerate(log_events) if "is to lead, and the others are to start over" in event
    )
    leader = log_events[moved].split("host ")[1][0]
    assert leader != "1", "the preferred one leads, and another is to"
    assert position_of("crash 1", log_events, moved) < position_of("start 1", log_events, moved)
    assert position_of(f"cut {leader} off", log_events, moved) < position_of("start 1", log_events, moved)


@pytest.mark.heavy
def test_keep_one_follower_cuts_the_next_leader_off_from_that_follower() -> None:
    log_events = log_events_of("keep one follower", hosts=5)
    kept = {event.split()[-1] for event in log_events if " keeps " in event}
    interrupted = [event.split() for event in log_events if event.startswith("interrupt ")]
    assert interrupted
    assert {follower for _, _, _, follower in interrupted} <= kept


@pytest.mark.heavy
def test_a_leader_is_brought_back_while_its_successor_is_cut_off() -> None:
    log_events = log_events_of("bring back leader")
    gone = position_of("cut 1 off, until another leads", log_events)
    leads = next(position for position, event in enumerate(log_events) if position > gone and " leads shard 1" in event)
    successor = log_events[leads].split()[0]
    cut = position_of(f"cut {successor} off", log_events, leads)
    assert position_of("uncut ", log_events, cut) == cut + 1, "the first is connected again at once"


@pytest.mark.heavy
def test_a_leader_and_its_successor_are_asked_to_remove_different_voters() -> None:
    log_events = log_events_of("remove twice", spares=1, seed=4)
    stranded = position_of("strand ", log_events)
    unheard = next(
        position for position, event in enumerate(log_events) if position > stranded and " does not hear " in event
    )
    successor = log_events[unheard].split()[-1]
    assert position_of(f"{successor} leads", log_events, stranded) < unheard
    assert "host none is to join" in log_events[unheard - 1]


@pytest.mark.heavy
def test_two_voters_change_at_once() -> None:
    log_events = log_events_of("change several members", spares=2)
    assert any("are to join" in event for event in log_events)
    assert any("voters_outgoing=[1 2 3]" in event for event in log_events), "that takes a joint configuration"


def test_change_several_returns_false_when_the_leader_rejects_the_change() -> None:
    cluster = Cluster(spares=2)
    cluster.settle()
    operator = cluster.world.operator
    assert not operator.change_several(1, [], [])
    assert operator.change_several(1, [4, 5], [1, 2])
    assert not operator.change_several(1, [], [3]), "another change is under way"
    cluster.run_until(lambda: cluster.members() == [3, 4, 5])
    cluster.settle()


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["silence leader", "restart followers", "keep one follower", "bring back leader"])
def test_leader_faults_are_not_injected_into_a_cluster_of_one_host(kind: str) -> None:
    options = SimulationOptions(seed=3, hosts=1, shards=1, learners=(), seconds=4.0, kinds=(kind,))
    assert Simulation(options).run().faults_by_kind == {}


# Leases.


def depose(cluster: Cluster) -> None:
    """Partition the leader, so that the other hosts elect a new leader while it still considers itself the leader."""
    leader = cluster.elect()
    cluster.write(b"k", b"v")
    for other in cluster.followers():
        cluster.world.peers.reset(other, leader)
    cluster.isolate(leader)
    cluster.elect_other_than(leader)


def test_a_leader_that_is_deposed_has_no_lease_any_more() -> None:
    cluster = Cluster(config=WITH_LEASES)
    depose(cluster)
    assert cluster.world.leases.checked > 0


@pytest.mark.replaces_code
def test_a_lease_that_outlives_the_election_of_another_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(config=WITH_LEASES)
    cluster.elect()
    monkeypatch.setattr(LeaderLease, "holds", lambda self, now_us: True)
    with pytest.raises(SimulationFailure, match=r"lease: host \d leads .*, and host \d may answer reads"):
        depose(cluster)
