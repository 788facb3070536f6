"""Voters move to other hosts while some hosts are partitioned or down. Afterwards every replica reaches the others."""

from __future__ import annotations

import pytest

from shardraft.requests import ChangeMembersReply, ChangeMembersRequest, TransferRequest, WriteReply
from tests.host.cluster import Cluster, Process, put_batch, write_request

SHARD = 1


class Moving(Cluster):
    """A cluster with one shard, initially on hosts 1 to 3. Messages from or to a host in ``cut_off`` are dropped."""

    def __init__(self, hosts: int) -> None:
        super().__init__(hosts=hosts, shards=1, voters_max=3)
        self.cut_off: set[int] = set()
        self.loses = lambda source, target, message: not self.cut_off.isdisjoint((source, target))
        self._last_request_id = 0
        self.run(3)

    def request_id(self) -> int:
        self._last_request_id += 1
        return self._last_request_id

    def change(self, process: Process, *, add: int = 0, remove: int = 0) -> int:
        """Send a membership change to ``process``, and return the request id."""
        number = self.request_id()
        self.send_request(process, ChangeMembersRequest(number, SHARD, 5_000, add, remove))
        return number

    def lead(self, host: int) -> None:
        """Transfer the leadership to ``host``."""
        self.send_request(self.leader_of(SHARD), TransferRequest(self.request_id(), SHARD, 5_000, host))
        self.run(2)
        assert self.leader_of(SHARD).host.host == host

    def write(self) -> None:
        """Write a key, and assert that the write succeeds."""
        leader, number = self.leader_of(SHARD), self.request_id()
        self.send_request(leader, write_request(number, SHARD, put_batch(number, {b"\0\0k": b"v"})))
        self.run(1)
        assert isinstance(self.reply_to(leader, number), WriteReply)

    def commits(self) -> set[int]:
        """Return the distinct commit indexes of the shard's replicas."""
        return {process.host.voters[SHARD].commit_index for process in self.holders()}

    def holders(self) -> list[Process]:
        return [process for process in self.processes.values() if SHARD in process.host.voters]


def test_replication_continues_after_two_leaders_assigned_one_replica_id_to_two_hosts() -> None:
    """The partitioned leader assigns id 4 to host 4. Its successor assigns id 4 to host 5, which later leads."""
    cluster = Moving(hosts=5)
    old = cluster.leader_of(SHARD)
    cluster.cut_off.add(old.host.host)
    cluster.change(old, add=4)
    cluster.run(3)
    new = cluster.leader_of(SHARD)
    (third,) = {1, 2, 3} - {old.host.host, new.host.host}
    number = cluster.change(new, add=5, remove=third)
    cluster.run(3)
    assert isinstance(cluster.reply_to(new, number), ChangeMembersReply)
    cluster.lead(5)
    memberships = [process.host.voters[SHARD].raft.membership for process in (old, cluster.processes[5])]
    assert [membership.host_of(4) for membership in memberships] == [4, 5]
    cluster.cut_off.clear()
    cluster.write()
    assert len(cluster.commits()) == 1
    del cluster.processes[new.host.host]
    cluster.run(3)
    cluster.write()


def test_a_quiescent_group_notices_a_follower_that_returns_without_knowing_its_leader() -> None:
    """No connection was closed, and the returning replica sends its vote requests only to a follower and a removed
    host.
    """
    cluster = Moving(hosts=4)
    assert cluster.leader_of(SHARD).host.host == 1
    cluster.cut_off.add(3)
    cluster.run(2)
    cluster.change(cluster.processes[1], add=4, remove=2)
    cluster.run(3)
    cluster.lead(4)
    cluster.write()
    cluster.run(3)
    cluster.cut_off.clear()
    cluster.run(3)
    assert [process.host.host for process in cluster.holders()] == [1, 3, 4]
    assert len(cluster.commits()) == 1


TO_OTHER_HOSTS = ((4, 3), (5, 1), (6, 2))
TO_NEW_REPLICA_IDS = ((4, 3), (5, 1), (1, 2), (2, 5))
"""Moves after which hosts 1 and 2 hold the shard again, but with replica ids that host 3 does not know."""


def replace_all_while_down(cluster: Moving, moves: tuple[tuple[int, int], ...]) -> Process:
    """Stop host 3, replace all voters with ``moves`` (pairs of hosts to add and remove), restart host 3 and
    return it.
    """
    absent = cluster.processes.pop(3)
    for add, remove in moves:
        leader = cluster.leader_of(SHARD)
        number = cluster.change(leader, add=add, remove=remove)
        cluster.run(4)
        assert isinstance(cluster.reply_to(leader, number), ChangeMembersReply)
    assert {process.host.voters[SHARD].raft.replica for process in cluster.holders()}.isdisjoint((1, 2, 3))
    cluster.processes[3] = absent
    absent.start(cluster.now_us)
    return absent


@pytest.mark.parametrize("moves", [TO_OTHER_HOSTS, TO_NEW_REPLICA_IDS], ids=["to other hosts", "to new numbers"])
def test_a_replica_that_was_down_while_all_voters_were_replaced_learns_of_its_removal(
    moves: tuple[tuple[int, int], ...],
) -> None:
    cluster = Moving(hosts=6)
    absent = replace_all_while_down(cluster, moves)
    holders = {process.host.host for process in cluster.holders()} - {3}
    cluster.run(10)
    assert SHARD not in absent.host.voters
    assert absent.host.lifecycle.leader_hint(SHARD) in holders, "who told it"


def test_a_host_whose_old_replica_knows_no_current_member_can_hold_the_shard_again() -> None:
    """There is no delay, because the host asks the leader that addresses the new replica about the old replica."""
    cluster = Moving(hosts=6)
    absent = replace_all_while_down(cluster, TO_OTHER_HOSTS)
    cluster.change(cluster.leader_of(SHARD), add=3)
    cluster.run(0.1)
    assert absent.host.voters[SHARD].raft.replica == 7
    cluster.run(2)
    assert absent.host.voters[SHARD].raft.is_voter
    assert len(cluster.commits()) == 1
