"""Removing leaders and followers, including replicas that miss their removal (thesis 4.2.2, 4.2.3)."""

from __future__ import annotations

import pytest

from shardraft.errors import Overloaded
from shardraft.raft.messages import Heartbeat, RequestPreVote, TimeoutNow
from shardraft.raft.ready import Role
from shardraft.types import NEVER_US
from tests.raft.cluster import Cluster, group
from tests.raft.invariants import SHARD


def receivers(cluster: Cluster, leader: int) -> list[int]:
    """Make the leader send its next round, and return the receivers."""
    raft = cluster.raft(leader)
    raft.tick(raft.deadline_us)
    return [message.to_replica for message in cluster.nodes[leader].take().messages if isinstance(message, Heartbeat)]


def test_a_removed_leader_takes_no_proposals_and_does_not_count_itself() -> None:
    """Thesis 4.2.2. A proposal accepted after the leader's removal entry would end with an unknown outcome."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.change(1, remove=(1,))
    with pytest.raises(Overloaded, match="being transferred"):
        cluster.propose(1, "x")
    cluster.stabilize()
    assert (cluster.raft(1).role, cluster.raft(1).commit_index) == (Role.LEADER, 1), "2 alone is no majority of (2 3)"
    cluster.heal()
    cluster.heartbeat(1)
    assert cluster.leaders() != [1]
    assert (cluster.raft(1).has_left, cluster.raft(1).deadline_us) == (True, NEVER_US)


def test_a_new_leader_is_elected_immediately_when_the_leader_is_removed() -> None:
    """The removed leader sends TimeoutNow to the best voter, so no election timeout passes."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.change(1, remove=(1,))
    cluster.stabilize()
    (leader,) = cluster.leaders()
    assert leader in (2, 3)
    cluster.propose(leader, "x")


def test_a_leader_that_replaces_itself_transfers_to_the_new_voter() -> None:
    cluster = Cluster((1,))
    cluster.elect(1)
    cluster.change(1, add=(2,), remove=(1,))
    cluster.settle()
    assert (cluster.leaders(), cluster.raft(2).membership) == ([2], group(2))


def test_a_removed_replica_gets_the_log_until_it_knows_that_it_left() -> None:
    """Thesis 4.2.3: a replica that does not know of its removal times out and campaigns."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.change(1, remove=(3,))
    cluster.stabilize()
    cluster.heartbeat(1)
    assert cluster.raft(3).has_left
    assert receivers(cluster, 1) == [2]


def test_a_removed_replica_gets_the_log_until_the_entry_is_committed() -> None:
    """Until the entry is committed, the removal may still be rolled back."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(2)
    cluster.change(1, remove=(3,))
    cluster.stabilize()
    cluster.heartbeat(1)
    cluster.heartbeat(1)
    assert (cluster.raft(3).log.last_index, cluster.raft(3).has_left) == (2, False)
    assert receivers(cluster, 1) == [2, 3]


def test_a_silent_removed_replica_is_dropped_after_an_election_timeout() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.change(1, remove=(3,))
    cluster.run(0.9)
    assert receivers(cluster, 1) == [2, 3]
    cluster.run(0.3)
    assert receivers(cluster, 1) == [2]


def test_a_removed_replica_is_sent_no_snapshot() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(3)
    for text in "abc":
        cluster.propose(1, text)
    cluster.change(1, remove=(3,))
    cluster.stabilize()
    for replica in (1, 2):
        cluster.raft(replica).compact(4)
        cluster.nodes[replica].disk.compact_to(4)
    cluster.heal()
    cluster.heartbeat(1)
    cluster.stabilize()
    assert cluster.raft(3).commit_index == 1
    assert receivers(cluster, 1) == [2]


def test_a_removed_replica_that_requests_votes_learns_of_its_removal() -> None:
    """Here the leader's log still records the removal. After compaction, the hosts notify the replica instead.

    See docs/protocol/members.md.
    """
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.change(1, remove=(3,))
    cluster.run(3)
    assert receivers(cluster, 1) == [2]
    cluster.heal()
    cluster.run(3)
    assert cluster.raft(3).has_left
    assert receivers(cluster, 1) == [2]
    assert (cluster.leaders(), cluster.raft(1).term) == ([1], 1)


@pytest.mark.parametrize("is_removed", [True, False], ids=["removed", "member"])
def test_a_replica_with_a_higher_term_deposes_the_leader_only_if_it_is_a_member(is_removed: bool) -> None:
    """Thesis 4.2.3: a server that is not in the configuration must not disrupt the cluster, whatever its term."""
    cluster = Cluster()
    leader = cluster.elect(1)
    cluster.isolate(3)
    cluster.raft(3).step(TimeoutNow(SHARD, 1, 1, 3), cluster.now_us)
    cluster.settle()
    assert cluster.raft(3).term == 2
    if is_removed:
        cluster.change(1, remove=(3,))
        cluster.settle(2)
    cluster.heal()
    cluster.settle(3)
    assert (leader.term == 1) is is_removed


def test_a_replica_that_the_group_never_knew_is_answered_and_not_sent_the_log() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.raft(1).step(RequestPreVote(SHARD, 5, 9, 1, 0, 0), cluster.now_us)
    answer = cluster.raft(1).take_ready().messages
    assert [(type(message).__name__, message.to_replica) for message in answer] == [("RequestPreVoteReply", 9)]
    assert receivers(cluster, 1) == [2, 3]


def test_the_host_of_a_former_member_is_known_until_compaction() -> None:
    """A follower must be able to reply to a leader whose removal it has just appended."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.change(1, remove=(1,))
    cluster.stabilize()
    assert (cluster.raft(2).membership, cluster.raft(2).leader, cluster.raft(2).leader_host) == (group(2, 3), 1, 1)
    assert cluster.raft(2).host_of(8) == 0


def test_a_replica_outside_the_configuration_is_answered() -> None:
    """The receiver's own configuration is never a reason to refuse AppendEntries or a vote request.

    See docs/protocol/members.md.
    """
    cluster = Cluster()
    cluster.elect(1)
    cluster.change(1, add=(4,))
    cluster.isolate(3)
    cluster.settle()
    assert cluster.raft(3).membership == group(1, 2, 3), "it does not know 4"
    cluster.heal()
    cluster.isolate(1)
    cluster.run(2, paused=(1, 2, 3))
    assert cluster.leaders() == [1, 4], "3 voted for 4, whom it did not know, and follows it"
    cluster.run(0.5, paused=(1,))
    assert cluster.raft(3).membership == group(1, 2, 3, 4)
