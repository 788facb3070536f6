"""Voters move to other hosts while some hosts are cut off, or down: afterwards everybody finds everybody again."""

from __future__ import annotations

import pytest

from shardraft.requests import ChangeMembersReply, ChangeMembersRequest, TransferRequest, WriteReply
from tests.host.cluster import Cluster, Process, put_batch, write_request

SHARD = 1


class Moving(Cluster):
    """One shard, at first on hosts 1 to 3 of several; what is sent from or to a host in ``cut_off`` is lost."""

    def __init__(self, hosts: int) -> None:
        super().__init__(hosts=hosts, shards=1, voters_max=3)
        self.cut_off: set[int] = set()
        self.loses = lambda source, target, message: not self.cut_off.isdisjoint((source, target))
        self._asked = 0
        self.run(3)

    def request_id(self) -> int:
        self._asked += 1
        return self._asked

    def change(self, process: Process, *, add: int = 0, remove: int = 0) -> int:
        """Ask ``process`` for other voters; the request's id."""
        number = self.request_id()
        self.ask(process, ChangeMembersRequest(number, SHARD, 5_000, add, remove))
        return number

    def lead(self, host: int) -> None:
        """Let ``host`` lead."""
        self.ask(self.leader_of(SHARD), TransferRequest(self.request_id(), SHARD, 5_000, host))
        self.run(2)
        assert self.leader_of(SHARD).host.host == host

    def write(self) -> None:
        """A write succeeds."""
        leader, number = self.leader_of(SHARD), self.request_id()
        self.ask(leader, write_request(number, SHARD, put_batch(number, {b"\0\0k": b"v"})))
        self.run(1)
        assert isinstance(self.reply_to(leader, number), WriteReply)

    def commits(self) -> set[int]:
        """How far the commit indexes of all who hold the shard are."""
        return {process.host.voters[SHARD].commit_index for process in self.holders()}

    def holders(self) -> list[Process]:
        return [process for process in self.processes.values() if SHARD in process.host.voters]


def test_a_number_that_two_leaders_gave_to_two_hosts_keeps_nobody_from_following() -> None:
    """The first leader is cut off with its wish; the second one's newcomer, of the same number, leads in the end."""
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


def test_a_group_at_rest_notices_a_follower_that_returns_without_knowing_its_leader() -> None:
    """No connection was closed, and whom it asks for votes is a follower, or has left."""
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
TO_NEW_NUMBERS = ((4, 3), (5, 1), (1, 2), (2, 5))
"""Hosts 1 and 2 hold the shard again, but not the replicas that host 3 knows."""


def replace_all_while_away(cluster: Moving, moves: tuple[tuple[int, int], ...]) -> Process:
    """Take host 3 down and replace all voters, by hosts to add and to remove; then start it again."""
    away = cluster.processes.pop(3)
    for add, remove in moves:
        leader = cluster.leader_of(SHARD)
        number = cluster.change(leader, add=add, remove=remove)
        cluster.run(4)
        assert isinstance(cluster.reply_to(leader, number), ChangeMembersReply)
    assert {process.host.voters[SHARD].raft.replica for process in cluster.holders()}.isdisjoint((1, 2, 3))
    cluster.processes[3] = away
    away.start(cluster.now_us)
    return away


@pytest.mark.parametrize("moves", [TO_OTHER_HOSTS, TO_NEW_NUMBERS], ids=["to other hosts", "to new numbers"])
def test_a_replica_that_was_away_while_all_others_were_replaced_learns_that_it_left(
    moves: tuple[tuple[int, int], ...],
) -> None:
    cluster = Moving(hosts=6)
    away = replace_all_while_away(cluster, moves)
    holders = {process.host.host for process in cluster.holders()} - {3}
    cluster.run(10)
    assert SHARD not in away.host.voters
    assert away.host.lifecycle.leader_hint(SHARD) in holders, "who told it"


def test_a_host_whose_old_replica_knows_nobody_any_more_can_hold_the_shard_again() -> None:
    """At once: whoever names the new replica is asked about the old one."""
    cluster = Moving(hosts=6)
    away = replace_all_while_away(cluster, TO_OTHER_HOSTS)
    cluster.change(cluster.leader_of(SHARD), add=3)
    cluster.run(0.1)
    assert away.host.voters[SHARD].raft.replica == 7
    cluster.run(2)
    assert away.host.voters[SHARD].raft.is_voter
    assert len(cluster.commits()) == 1
