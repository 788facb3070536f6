"""A new replica catches up as a staging replica, and is part of no quorum until then (thesis 4.2.1).

See docs/protocol/members.md.
"""

from __future__ import annotations

from shardraft.config import RaftConfig
from shardraft.raft.membership import UNKNOWN
from shardraft.raft.messages import AppendEntries, AppendEntriesReply, RequestPreVoteReply
from shardraft.raft.ready import Role
from shardraft.raft.reconfiguration import CatchUp
from shardraft.types import NEVER_US
from tests.raft.cluster import Cluster, group
from tests.raft.invariants import SHARD


def with_two_staging() -> Cluster:
    """Return a cluster whose leader 1 is cut off from voters 2 and 3.

    Replicas 4 and 5 are staging. They answer heartbeats, but their disks are paused, so they are not promoted.
    """
    cluster = Cluster()
    cluster.elect(1)
    for replica in (4, 5):
        cluster.node(replica)
        cluster.prepare(replica, (), current_term=1)
        cluster.nodes[replica].disk_paused = True
    cluster.change(1, add=(4, 5))
    cluster.stabilize()
    cluster.isolate(2)
    cluster.isolate(3)
    assert (cluster.raft(1).membership.staging, cluster.raft(1).commit_index) == ((4, 5), 2)
    return cluster


def test_staging_replicas_do_not_count_toward_a_commit() -> None:
    """docs/protocol/members.md: staging replicas receive all entries, but are part of no quorum."""
    cluster = with_two_staging()
    cluster.propose(1, "x")
    cluster.stabilize()
    cluster.heartbeat(1)
    assert [cluster.raft(replica).log.last_index for replica in (1, 4, 5)] == [3, 3, 3]
    for replica in (4, 5):
        cluster.raft(1).step(AppendEntriesReply(SHARD, 1, replica, 1, True, 3), cluster.now_us)
    assert cluster.raft(1).commit_index == 2


def test_staging_replicas_do_not_count_toward_a_round() -> None:
    """Their heartbeat replies confirm no read, and do not satisfy check-quorum."""
    cluster = with_two_staging()
    cluster.raft(1).read_index(7, cluster.now_us)
    cluster.stabilize()
    cluster.heartbeat(1)
    leading = cluster.raft(1).leading
    assert leading is not None
    assert [leading.progress[replica].round for replica in (2, 4, 5)] == [0, 2, 2]
    assert cluster.nodes[1].read_states == []
    cluster.run(1.2, paused=(2, 3))
    assert cluster.leaders() == []


def test_votes_of_staging_replicas_are_not_counted() -> None:
    cluster = with_two_staging()
    raft = cluster.raft(1)
    cluster.run(1.2, paused=(2, 3))
    cluster.campaign(1)
    for replica in (4, 5):
        raft.step(RequestPreVoteReply(SHARD, 2, replica, 1, True), cluster.now_us)
    assert raft.term == 1, "it is not elected before the election"
    raft.step(RequestPreVoteReply(SHARD, 2, 2, 1, True), cluster.now_us)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 2)


def test_a_staging_replica_that_is_dead_is_never_promoted() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(4)
    cluster.change(1, add=(4,))
    cluster.settle(10)
    assert cluster.raft(1).membership.staging == (4,)
    cluster.change(1, remove=(4,))
    cluster.settle()
    assert (cluster.raft(1).membership, cluster.raft(1).membership_settled) == (group(1, 2, 3), True)


def test_promotion_waits_until_all_staging_replicas_are_alive_and_caught_up() -> None:
    """All staging replicas are promoted together, so one that caught up earlier must still be alive."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(5)
    cluster.change(1, add=(4, 5))
    cluster.run(0.5)
    assert cluster.raft(4).commit_index == 2
    cluster.isolate(4)
    cluster.run(1.1)
    cluster.heal()
    cluster.isolate(4)
    cluster.run(3)
    assert cluster.raft(5).commit_index == 2
    assert cluster.raft(1).membership.staging == (4, 5)
    cluster.heal()
    cluster.settle()
    assert cluster.raft(1).membership == group(1, 2, 3, 4, 5)


def test_a_replica_has_caught_up_after_a_round_shorter_than_an_election_timeout() -> None:
    """Thesis 4.2.1: each catch-up round replicates the entries that the leader had when the round began."""
    catch_up = CatchUp(1000, now_us=0)
    catch_up.acknowledged(999, 2000, 400, 500)
    assert not catch_up.done(999, 2000, 400, 500)
    catch_up.acknowledged(1000, 3000, 600, 500)
    assert not catch_up.done(1000, 3000, 600, 500), "the round took too long"
    catch_up.acknowledged(3000, 3100, 1100, 500)
    assert catch_up.done(3000, 3100, 1100, 500)
    assert catch_up.done(3050, 3200, 1600, 500)
    assert not catch_up.done(3050, 3200, 1601, 500), "it fell behind again"
    assert catch_up.done(3200, 3200, 9999, 500), "it lacks nothing"


def test_a_busy_leader_promotes_a_replica_that_lags_a_little() -> None:
    """Under continuous writes, the replica never has the entire log."""
    cluster = Cluster()
    cluster.elect(1)
    for _ in range(200):
        cluster.propose(1, "x")
    cluster.change(1, add=(4,))
    for _ in range(60):
        cluster.propose(1, "more")
        cluster.turn()
        cluster.deliver_all()
        if cluster.raft(1).membership.voters == (1, 2, 3, 4):
            break
    assert cluster.raft(1).membership.voters == (1, 2, 3, 4)


def test_a_new_replica_has_no_configuration_and_no_election_timer() -> None:
    raft = Cluster().node(9).raft
    assert (raft.membership, raft.deadline_us, raft.is_voter, raft.has_left) == (UNKNOWN, NEVER_US, False, False)
    raft.step(AppendEntries(SHARD, 3, 1, 9, 50, 3, 0), 0)
    assert (raft.leader, raft.leader_host, raft.role) == (1, 0, Role.FOLLOWER)


def test_a_replica_that_is_catching_up_does_not_consider_itself_removed() -> None:
    """The replica replays committed configurations from before it was added."""
    cluster = Cluster(config=RaftConfig(append_entries_max=1))
    cluster.elect(1)
    cluster.change(1, remove=(3,))
    cluster.settle()
    cluster.change(1, add=(4,))
    met = set()
    for _ in range(60):
        cluster.turn()
        cluster.deliver_all()
        if 4 in cluster.nodes:
            raft = cluster.raft(4)
            met.add(raft.membership.voters)
            assert not raft.has_left
    assert (1, 2) in met
    assert cluster.raft(4).membership == group(1, 2, 4)
