"""An operator's request to change a shard's voters: its first step, its refusals, and when it is answered."""

from __future__ import annotations

import pytest

from shardraft.errors import Conflict, InvalidArgument, NotLeader, Overloaded
from shardraft.requests import ChangeMembersReply, ChangeMembersRequest, TransferRequest
from shardraft.types import Membership
from tests.host.cluster import Cluster, Process
from tests.host.test_administration import SHARD, refusal


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.run(3)
    return cluster


def change(cluster: Cluster, process: Process, request_id: int, *, add: int = 0, remove: int = 0) -> None:
    cluster.send_request(process, ChangeMembersRequest(request_id, SHARD, 5_000, add, remove))
    cluster.settle()


def accepted_membership(cluster: Cluster, process: Process, request_id: int) -> Membership:
    reply = cluster.reply_to(process, request_id)
    assert isinstance(reply, ChangeMembersReply), reply
    return reply.membership


def test_an_added_host_starts_as_staging_with_an_unused_replica_id(cluster: Cluster) -> None:
    first = cluster.processes[1]
    change(cluster, first, 7, add=9)
    membership = accepted_membership(cluster, first, 7)
    assert (membership.voters, membership.staging) == ((1, 2, 3), (4,))
    assert membership.host_of(4) == 9


def test_repeating_the_change_in_progress_has_no_effect(cluster: Cluster) -> None:
    first = cluster.processes[1]
    change(cluster, first, 7, add=9, remove=3)
    change(cluster, first, 8, add=9, remove=3)
    assert accepted_membership(cluster, first, 7) == accepted_membership(cluster, first, 8)
    assert accepted_membership(cluster, first, 7).leaving == (3,)


def test_a_change_that_is_already_in_effect_appends_nothing(cluster: Cluster) -> None:
    first = cluster.processes[1]
    before = first.host.voters[SHARD].raft.log.last_index
    for number, (add, remove) in enumerate([(2, 0), (0, 9), (2, 9)], start=7):
        change(cluster, first, number, add=add, remove=remove)
        assert accepted_membership(cluster, first, number) == cluster.shard_map.shards[0].membership
    assert first.host.voters[SHARD].raft.log.last_index == before


def test_a_second_change_is_refused_while_one_is_in_progress(cluster: Cluster) -> None:
    first = cluster.processes[1]
    change(cluster, first, 7, add=9)
    for number, (add, remove) in enumerate([(8, 0), (9, 3), (0, 3)], start=8):
        change(cluster, first, number, add=add, remove=remove)
        error = refusal(cluster, first, number)
        assert isinstance(error, Conflict)
        assert (error.applied, error.shard) == ("no", SHARD)


def test_removing_a_staging_host_cancels_its_change(cluster: Cluster) -> None:
    first = cluster.processes[1]
    change(cluster, first, 7, add=9)
    change(cluster, first, 8, remove=9)
    assert accepted_membership(cluster, first, 8).staging == ()
    change(cluster, first, 9, add=9)
    assert accepted_membership(cluster, first, 9).staging == (5,), "its number is never given again"


def test_a_change_that_would_lose_the_quorum_is_refused(cluster: Cluster) -> None:
    first = cluster.processes[1]
    del cluster.processes[3]
    cluster.run(3)
    change(cluster, first, 7, remove=2)
    error = refusal(cluster, first, 7)
    assert isinstance(error, Conflict)
    assert "host 3 is unreachable, so the 2 new voters would have no quorum" in str(error)
    change(cluster, first, 8, remove=3)
    assert accepted_membership(cluster, first, 8).voters == (1, 2)


def test_a_new_leader_counts_only_followers_that_have_replied_as_alive(cluster: Cluster) -> None:
    del cluster.processes[3]
    cluster.run(3)
    cluster.send_request(cluster.processes[1], TransferRequest(7, SHARD, 5_000, host=2))
    cluster.run(0.1)
    second = cluster.leader_of(SHARD)
    assert second.host.host == 2
    change(cluster, second, 8, remove=1)
    assert isinstance(refusal(cluster, second, 8), Overloaded)
    cluster.run(1)
    change(cluster, second, 9, remove=1)
    assert isinstance(refusal(cluster, second, 9), Conflict)


def test_a_stopped_replica_on_a_live_host_counts_as_silent_in_a_quiescent_group(cluster: Cluster) -> None:
    first, third = cluster.processes[1], cluster.processes[3]
    third.host.voters[SHARD].leave(cluster.now_us)
    cluster.run(3)
    raft = first.host.voters[SHARD].raft
    assert raft.leading is not None
    assert raft.leading.quiescence.is_quiescent
    change(cluster, first, 7, remove=2)
    assert isinstance(refusal(cluster, first, 7), Conflict)


@pytest.mark.parametrize(("add", "remove"), [(0, 0), (2, 2), (2, 3), (8, 9)])
def test_an_invalid_change_is_refused(cluster: Cluster, add: int, remove: int) -> None:
    """The cases: no host, the same host twice, a replacement that already votes, and replacing a non-member."""
    first = cluster.processes[1]
    change(cluster, first, 7, add=add, remove=remove)
    assert isinstance(refusal(cluster, first, 7), InvalidArgument)


def test_the_last_voter_is_not_removed() -> None:
    cluster = Cluster(hosts=1)
    cluster.run(3)
    change(cluster, cluster.processes[1], 7, remove=1)
    assert isinstance(refusal(cluster, cluster.processes[1], 7), InvalidArgument)


def test_a_change_is_answered_when_its_first_step_is_committed_and_not_before(cluster: Cluster) -> None:
    first = cluster.processes[1]
    for host in (2, 3):
        cluster.processes[host].is_syncing = False
    change(cluster, first, 7, add=9)
    assert cluster.reply_to(first, 7) is None
    cluster.processes[2].is_syncing = True
    cluster.run(0.2)
    assert accepted_membership(cluster, first, 7).staging == (4,)


def test_a_change_has_an_unknown_outcome_if_the_leader_steps_down(cluster: Cluster) -> None:
    first = cluster.processes[1]
    del cluster.processes[2], cluster.processes[3]
    change(cluster, first, 7, add=9)
    cluster.run(3)
    error = refusal(cluster, first, 7)
    assert isinstance(error, NotLeader)
    assert error.applied == "unknown"


def test_a_follower_refuses_a_change_and_names_the_leader(cluster: Cluster) -> None:
    second = cluster.processes[2]
    change(cluster, second, 7, add=9)
    error = refusal(cluster, second, 7)
    assert isinstance(error, NotLeader)
    assert error.leader == 1


def test_a_change_during_a_leadership_transfer_is_refused_as_overloaded(cluster: Cluster) -> None:
    first = cluster.processes[1]
    del cluster.processes[3]
    cluster.send_request(first, TransferRequest(7, SHARD, 5_000, host=3))
    change(cluster, first, 8, add=9)
    assert isinstance(refusal(cluster, first, 8), Overloaded)
