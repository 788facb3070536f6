"""The operator of a simulated cluster: asks hosts to change the voters of a shard, or its leader."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import attrs

from shardraft.errors import ShardraftError
from shardraft.host.control.administration import next_replica
from shardraft.host.events import RequestReceived, Tick
from shardraft.host.splits.guards import is_splitting
from shardraft.raft.membership import MembershipChange
from shardraft.requests import AddressReply, AddressRequest, ChangeMembersRequest, ClientReply, TransferRequest
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.process import Process
from shardraft.types import NO_HOST, HostId, Member, ShardId

_CONNECTION: Final = 0
"""Hosts number their connections from 1; what is said on this one reaches the operator and nobody else."""
_TIMEOUT_MS: Final = 10_000


class Operator:
    """Asks the leader of the moment, as far as any says so. ``answers`` are by request id, while they are kept."""

    def __init__(self, leader_of: Callable[[ShardId], Process | None]) -> None:
        self.answers: dict[int, ClientReply] = {}
        self._leader_of = leader_of
        self._next_request_id = 1
        self._mistyped: dict[int, str] = {}
        self._passed_on: dict[int, Callable[[ClientReply], None]] = {}

    def change_members(self, shard: ShardId, *, add: HostId = NO_HOST, remove: HostId = NO_HOST) -> int | None:
        """Ask for other voters; the request's id, or None when nobody leads."""
        return self._ask(shard, lambda number: ChangeMembersRequest(number, shard, _TIMEOUT_MS, add, remove))

    def change_several(self, shard: ShardId, add: Sequence[HostId], remove: Sequence[HostId]) -> bool:
        """Begin any change at all, without a look at who lives; False when nobody leads or it is refused."""
        leader = self._leader_of(shard)
        if leader is None or leader.host is None or leader.is_paused:
            return False
        voter = leader.host.voters[shard]
        if is_splitting(voter, leader.host.voters):
            return False
        first = next_replica(voter)
        joins = tuple(Member(replica, host) for replica, host in enumerate(add, first))
        leaves = tuple(sorted(voter.raft.membership.replica_on(host) for host in remove))
        try:
            voter.raft.propose_membership(MembershipChange(joins, leaves), leader.clock.now_us())
        except ShardraftError:
            return False
        leader.host.touch(voter)
        leader.take(Tick)
        return True

    def transfer(self, shard: ShardId, host: HostId) -> int | None:
        """Ask for another leader; the request's id, or None when nobody leads."""
        return self._ask(shard, lambda number: TransferRequest(number, shard, _TIMEOUT_MS, host))

    def mistype_address(self, process: Process, host: HostId, text: str) -> bool:
        """Tell a voter host that ``host`` listens at ``text``, which is no address; False when it is down.

        It must not take it.
        """
        if not process.is_up:
            return False
        self._mistyped[self._next_request_id] = text
        self.tell(process, lambda number: AddressRequest(number, host, text))
        return True

    def pass_on(self, process: Process, request: Any, answered: Callable[[ClientReply], None]) -> None:
        """Give a host the request of somebody else, who gets its answer."""
        self._passed_on[self.tell(process, lambda number: attrs.evolve(request, request_id=number))] = answered

    def _ask(self, shard: ShardId, request_of: Callable[[int], Any]) -> int | None:
        leader = self._leader_of(shard)
        return None if leader is None else self.tell(leader, request_of)

    def tell(self, process: Process, request_of: Callable[[int], Any]) -> int:
        """Ask one process; the request's id."""
        number = self._next_request_id
        self._next_request_id += 1
        process.take(RequestReceived, _CONNECTION, request_of(number))
        return number

    def hear(self, replies: Iterable[tuple[int, tuple[ClientReply, ...]]]) -> None:
        """Replies leave a host; those on the operator's connection arrive here at once."""
        for connection, of_connection in replies:
            if connection == _CONNECTION:
                for reply in of_connection:
                    if reply.request_id in self._passed_on:
                        self._passed_on.pop(reply.request_id)(reply)
                    else:
                        self.answers[reply.request_id] = reply
                self._check_places(of_connection)

    def _check_places(self, replies: Iterable[ClientReply]) -> None:
        for reply in replies:
            if type(reply) is AddressReply and reply.request_id in self._mistyped:
                raise SimulationFailure(f"a host took {self._mistyped[reply.request_id]!r} for an address")
