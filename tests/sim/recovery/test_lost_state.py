"""A host whose disk lost data, but which its peers admit anyway (docs/protocol/identity.md, "Lost state")."""

from __future__ import annotations

import attrs
import pytest

from shardraft.host.events import PeerFrameReceived
from shardraft.raft.messages import Heartbeat
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.peers import PeerLinks
from shardraft.sim.store import COPY_NONCES, SimStore
from shardraft.types import HostId
from tests.sim.cluster import Cluster
from tests.sim.simulator.test_faults import SMALL_LOG, Make, fill


def an_old_copy(cluster: Cluster, host: HostId) -> SimStore:
    """Return a copy of the host's disk, after the host has acknowledged further entries in the same term."""
    copy = cluster.process(host).disk.store.old_copy()
    fill(cluster, 3)
    cluster.settle()
    return copy


def an_empty_disk(cluster: Cluster, host: HostId) -> SimStore:
    return SimStore(cluster.world.shard_map.cluster_id, host, cluster.world.shard_map, first_nonce=2 * COPY_NONCES)


@pytest.fixture
def said() -> list[str]:
    return []


@pytest.fixture(autouse=True)
def everybody_is_let_in(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the check of a peer's incarnation, so that a host with an outdated disk can connect."""
    monkeypatch.setattr(PeerLinks, "_greet", lambda links, host, judge: True)


@pytest.fixture
def cluster(said: list[str]) -> Cluster:
    """Three hosts, a spare host, and a few writes that every replica has applied."""
    cluster = Cluster(spares=1, listener=said.append)
    fill(cluster, 3)
    cluster.settle()
    return cluster


@pytest.mark.replaces_code
@pytest.mark.parametrize("make", [an_old_copy, an_empty_disk])
def test_a_replica_that_lacks_what_it_acknowledged_stops_and_is_replaced(
    cluster: Cluster, said: list[str], make: Make
) -> None:
    leader, astray = cluster.elect(), cluster.followers()[0]
    term = cluster.term(leader)
    cluster.world.impersonate(astray, make(cluster, astray))
    stopped = cluster.host(astray).voters[1]
    last_index = stopped.log.last_index
    cluster.run_until(lambda: stopped.stopped)
    assert [line for line in said if f" {astray} shard 1 term {term} StateLost" in line]
    fill(cluster, 5)
    cluster.run(seconds=3)
    assert stopped.log.last_index == last_index, "it takes nothing any more"
    assert (cluster.elect(), cluster.term(leader)) == (leader, term), "it disturbs nobody"
    cluster.change_members(add=4, remove=astray)
    replacement, committed = cluster.host(4).voters[1], cluster.world.invariants.commit_index(1)
    cluster.run_until(lambda: replacement.machine.last_applied >= committed)
    assert astray not in cluster.members()


def test_lost_state_on_a_host_with_its_newest_disk_fails_the_simulation(cluster: Cluster) -> None:
    """The disk reports that everything is durable, but loses the last entries."""
    astray = cluster.followers()[0]
    store = cluster.process(astray).disk.store
    earlier = store.logs[1].copy()
    fill(cluster, 3)
    cluster.settle()
    cluster.crash(astray)
    vote = store.logs[1].hard_state
    earlier.hard_state = attrs.evolve(vote, commit_index=earlier.hard_state.commit_index)
    store.logs[1] = earlier
    cluster.restart(astray)
    with pytest.raises(SimulationFailure, match=f"host {astray} runs from its newest disk and says StateLost"):
        cluster.run(seconds=1)


def test_a_snapshot_that_is_installed_after_its_replica_stopped_is_not_served() -> None:
    cluster = Cluster(config=SMALL_LOG)
    leader, astray = cluster.elect(), cluster.followers()[0]
    cluster.crash(astray)
    fill(cluster, 60)
    process = cluster.process(astray)
    process.disk.slowness = 50
    cluster.restart(astray)
    voter = cluster.host(astray).voters[1]
    cluster.run_until(lambda: voter.installing)
    process.impersonates = True  # Makes the simulator's checks tolerate lost data on this host.
    raft = voter.raft
    lost = Heartbeat(1, raft.term, raft.leader, raft.replica, raft.log.last_index + 1, 10**6)
    process.take(PeerFrameReceived, leader, (lost,))
    cluster.run_until(lambda: voter.stopped)
    assert voter.installing
    cluster.run_until(lambda: not voter.installing)
    cluster.run(seconds=1)
    assert not voter.serving
    read = cluster.get(b"filler-1", via=astray, stale=True, timeout_seconds=1)
    cluster.wait(read)
    assert read.error is not None
