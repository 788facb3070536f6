"""The fake cluster's replies to administrative requests. Most requests are only recorded or acknowledged."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shardraft.errors import Conflict, NotLeader
from shardraft.requests import (
    AddressReply,
    AddressRequest,
    ChangeMembersReply,
    ChangeMembersRequest,
    ClientReply,
    CompactReply,
    CompactRequest,
    HoldLevelReply,
    HoldLevelRequest,
    TransferReply,
    TransferRequest,
)
from shardraft.types import HostId, Membership

if TYPE_CHECKING:
    from tests.router.cluster import FakeCluster

OPERATORS_REQUESTS = (TransferRequest, CompactRequest, ChangeMembersRequest, AddressRequest, HoldLevelRequest)


def answer_operator(
    cluster: FakeCluster,
    host: HostId,
    request: TransferRequest | CompactRequest | ChangeMembersRequest | AddressRequest | HoldLevelRequest,
) -> ClientReply:
    if isinstance(request, HoldLevelRequest):
        if request.level < cluster.raised:
            raise Conflict(f"host {host} is raised to feature level {cluster.raised} already")
        cluster.holds.append((host, request.level))
        return HoldLevelReply(request.request_id)
    if isinstance(request, AddressRequest):
        cluster.address_updates.append((host, request.host, request.endpoint))
        return AddressReply(request.request_id)
    if isinstance(request, CompactRequest):
        applied = cluster.machines[request.shard].last_applied
        return CompactReply(request.request_id, applied, applied + 1, 100, 0, 7)
    leader = cluster.leaders[request.shard]
    if leader != host:
        raise NotLeader(leader=leader, shard=request.shard)
    if isinstance(request, ChangeMembersRequest):
        return ChangeMembersReply(request.request_id, 1, Membership.of({1: request.add, 2: request.remove}))
    if request.host in cluster.dead:
        raise Conflict(f"host {request.host} did not take over", shard=request.shard)
    cluster.leaders[request.shard] = request.host
    return TransferReply(request.request_id, request.host, 2)
