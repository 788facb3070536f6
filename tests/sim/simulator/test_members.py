"""The simulator detects violations of the invariants on members and majorities. The tests inject each on purpose."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from shardraft.raft.entry import EntryKind, encode_entry
from shardraft.raft.log import Configurations
from shardraft.raft.membership import UNKNOWN, majority_index
from shardraft.raft.ready import LogWrite
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import LinkQuality
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from shardraft.types import HostId, Index, ReplicaId, Term
from tests.sim.cluster import Cluster


@pytest.fixture
def cluster() -> Cluster:
    """Three hosts, a spare host, one shard, and a write that every replica has applied."""
    cluster = Cluster(spares=1)
    cluster.write(b"k", b"v")
    cluster.settle()
    return cluster


def leave_an_entry(cluster: Cluster, host: HostId, term: Term) -> Index:
    """Append an entry that no other host has, as if ``host`` had briefly led in ``term``. Returns the entry's index."""
    log = cluster.world.invariants.stores[host].logs[1]
    index = log.last_index + 1
    log.write(LogWrite(1, 0, entries=(encode_entry(1, index, term, EntryKind.NOOP, 0),)))
    return index


def test_a_commit_that_a_host_with_a_later_term_could_undo_is_noticed(cluster: Cluster) -> None:
    """The situation in Figure 8 of the paper, before step (d1) overwrites the entry."""
    behind = cluster.followers()[0]
    cluster.isolate(behind)
    index = leave_an_entry(cluster, behind, term=9)
    with pytest.raises(SimulationFailure, match=f"entry {index} .*, and host {behind} could be elected without it"):
        cluster.write(b"k", b"w")


def test_a_host_that_is_merely_behind_is_no_violation(cluster: Cluster) -> None:
    behind = cluster.followers()[0]
    cluster.isolate(behind)
    leave_an_entry(cluster, behind, term=1)
    cluster.write(b"k", b"w")


@pytest.mark.replaces_code
def test_a_majority_of_one_half_of_a_joint_configuration_is_noticed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hosts that lack the entry still use the former configuration, and form a majority of it."""

    def of_one_half(
        voters: tuple[ReplicaId, ...], _outgoing: tuple[ReplicaId, ...], reached: Mapping[ReplicaId, int]
    ) -> int:
        return majority_index(voters, reached)

    monkeypatch.setattr("shardraft.raft.leader.quorum_index", of_one_half)
    leader = cluster.elect()
    for follower in cluster.followers():
        cluster.world.network.special[leader, follower] = LinkQuality(delay_us=100_000, jitter_us=1)
    with pytest.raises(SimulationFailure, match=rf"host {leader}, .*, and host \d could be elected without it"):
        cluster.change_members(add=4, remove=cluster.followers()[0])


def test_a_replica_that_uses_a_wrong_configuration_is_noticed(cluster: Cluster) -> None:
    cluster.change_members(add=4)
    cluster.settle()
    cluster.host(4).voters[1].raft.configurations = Configurations(0, UNKNOWN)
    cluster.put(b"k", b"w")
    with pytest.raises(SimulationFailure, match="configuration: host 4, shard 1: goes by "):
        cluster.run(seconds=1)


def lines_of(kind: str, *, spares: int = 0) -> list[str]:
    """Run a simulation with only one kind of fault, and return the trace lines that report an isolated host."""
    lines: list[str] = []
    options = SimulationOptions(seed=1, spares=spares, learners=(), seconds=10.0, kinds=(kind,))
    Simulation(options, lines.append).run()
    return [line for line in lines if line.rstrip().endswith("alone")]


@pytest.mark.heavy
def test_new_leaders_are_cut_off() -> None:
    assert lines_of("cut new leaders")


@pytest.mark.heavy
def test_leaders_are_cut_off_in_the_middle_of_a_change() -> None:
    assert lines_of("strand change", spares=2)


@pytest.mark.parametrize("is_paused", [False, True])
def test_no_voter_is_removed_beside_a_replica_that_a_pause_keeps_from_stopping(is_paused) -> None:
    simulation = Simulation(SimulationOptions(seed=1, spares=1, shards=1, learners=()))
    world = simulation.world
    world.start()
    followers = []
    while not followers or not all(each.host.voters[1].machine.hash_checks for each in followers):
        world.run(0.5)
        followers = [world.processes[host] for host in (1, 2, 3) if world.processes[host] is not world.leader_of(1)]
    for follower in followers if is_paused else ():
        follower.pause(1_500_000)
    simulation.faults.moves._remove_beside_stopped()
    assert any(each.stopped for each in followers) is not is_paused
