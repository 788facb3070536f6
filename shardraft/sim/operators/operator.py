"""The operator of a simulated cluster, which requests membership changes and leadership transfers from hosts."""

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
"""The operator's connection number. Hosts number real connections from 1, so no client gets the operator's replies."""
_TIMEOUT_MS: Final = 10_000


class Operator:
    """Delivers administrative requests directly to hosts, bypassing the simulated network.

    A request for a shard is sent to the host that currently claims to lead the shard.
    """

    def __init__(self, leader_of: Callable[[ShardId], Process | None]) -> None:
        self.answers: dict[int, ClientReply] = {}
        """The replies received so far, by request id, except for replies to requests that were sent with
        ``forward``.
        """
        self._leader_of = leader_of
        self._next_request_id = 1
        self._mistyped: dict[int, str] = {}
        self._forwarded: dict[int, Callable[[ClientReply], object]] = {}

    def change_members(self, shard: ShardId, *, add: HostId = NO_HOST, remove: HostId = NO_HOST) -> int | None:
        """Request a membership change. Returns the request id, or None if the shard has no leader."""
        return self._send_to_leader(shard, lambda number: ChangeMembersRequest(number, shard, _TIMEOUT_MS, add, remove))

    def change_several(self, shard: ShardId, add: Sequence[HostId], remove: Sequence[HostId]) -> bool:
        """Propose an arbitrary membership change directly to Raft, without checking which hosts are up.

        Returns False if the shard has no running leader, is being split, or Raft rejects the change.
        """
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
        """Request a leadership transfer to ``host``. Returns the request id, or None if the shard has no leader."""
        return self._send_to_leader(shard, lambda number: TransferRequest(number, shard, _TIMEOUT_MS, host))

    def mistype_address(self, process: Process, host: HostId, text: str) -> bool:
        """Send ``process`` the invalid address ``text`` for ``host``. Returns False if the process is down.

        The run fails if the process accepts the address.
        """
        if not process.is_up:
            return False
        self._mistyped[self._next_request_id] = text
        self.send(process, lambda number: AddressRequest(number, host, text))
        return True

    def forward(self, process: Process, request: Any, answered: Callable[[ClientReply], object]) -> None:
        """Deliver a request to ``process`` on behalf of another component, and pass the reply to ``answered``."""
        self._forwarded[self.send(process, lambda number: attrs.evolve(request, request_id=number))] = answered

    def _send_to_leader(self, shard: ShardId, request_of: Callable[[int], Any]) -> int | None:
        leader = self._leader_of(shard)
        return None if leader is None else self.send(leader, request_of)

    def send(self, process: Process, request_of: Callable[[int], Any]) -> int:
        """Deliver the request that ``request_of`` builds from a new request id to ``process``. Returns that id."""
        number = self._next_request_id
        self._next_request_id += 1
        process.take(RequestReceived, _CONNECTION, request_of(number))
        return number

    def receive(self, replies: Iterable[tuple[int, tuple[ClientReply, ...]]]) -> None:
        """Receive the replies that a host sends on the operator's connection, without network delay."""
        for connection, of_connection in replies:
            if connection == _CONNECTION:
                for reply in of_connection:
                    if reply.request_id in self._forwarded:
                        self._forwarded.pop(reply.request_id)(reply)
                    else:
                        self.answers[reply.request_id] = reply
                self._check_addresses(of_connection)

    def _check_addresses(self, replies: Iterable[ClientReply]) -> None:
        for reply in replies:
            if type(reply) is AddressReply and reply.request_id in self._mistyped:
                raise SimulationFailure(f"a host took {self._mistyped[reply.request_id]!r} for an address")
