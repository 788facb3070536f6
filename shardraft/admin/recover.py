"""Forced recovery of shards that lost their majority (docs/protocol.md, "Lineage")."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from shardraft.requests.recovery import ForceRecoverRequest, Holding
from shardraft.shards.lineage import SMALL_GAP, first_number
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Member, ShardId


@attrs.frozen(slots=True)
class Revival:
    """``host`` is to be sent ``request``, and first a snapshot from ``source`` if that is elsewhere.

    Without a source nothing is left of the shard, and it begins empty.
    """

    host: HostId
    source: Holding | None
    request: ForceRecoverRequest


def can_elect(holdings: Sequence[Holding]) -> bool:
    """Whether one of these replicas of a shard can be elected by them alone."""
    lineage = max([each.lineage for each in holdings if each.replica], default=0)
    return any(each.may_stand and each.lineage == lineage and _wins(each, holdings) for each in holdings)


def _wins(candidate: Holding, holdings: Sequence[Holding]) -> bool:
    membership = candidate.membership
    backers = [
        each.replica
        for each in holdings
        if each.replica and membership.host_of(each.replica) == each.host and each.rank <= candidate.rank
    ]
    halves = [membership.voters, membership.voters_outgoing or membership.voters]
    return all(2 * len(set(half) & set(backers)) > len(half) for half in halves)


def plan_revivals(
    shards: Sequence[ShardId], holdings: Sequence[Holding], hosts: Sequence[HostId], wall_us: int
) -> list[Revival]:
    """What brings back each shard that can elect nobody, from all that survives; ``hosts`` are the voter hosts left."""
    revivals = []
    for shard in shards:
        held = [each for each in holdings if each.shard == shard]
        if not can_elect(held):
            revivals.append(_revival(shard, held, hosts[shard % len(hosts)], wall_us))
    return revivals


def _preference(holding: Holding) -> tuple[tuple[int, int, int], bool, bool, int]:
    """Who holds most; of equals one from which nothing has to be moved."""
    return holding.rank, holding.replica != NO_REPLICA, holding.host != NO_HOST, -holding.host


def _revival(shard: ShardId, held: list[Holding], spare: HostId, wall_us: int) -> Revival:
    ranked = sorted(held, key=_preference, reverse=True)
    voters = [each for each in ranked if each.replica]
    members = [
        Member(each.replica, each.host)
        for each in voters[1:]
        if voters[0].membership.host_of(each.replica) == each.host
    ]
    request = ForceRecoverRequest(
        1,
        shard,
        lineage=max([each.lineage for each in held], default=0),
        start=first_number(max([max(each.last_index, each.revision) for each in held], default=0), wall_us),
        term=max([each.last_term for each in held], default=0) + SMALL_GAP,
        last_replica=max([max(each.last_replica, each.replica) for each in held], default=0) + SMALL_GAP,
        others=tuple([member for member in members if member.replica != voters[0].replica]),
    )
    source = ranked[0] if ranked and ranked[0].last_index else None
    return Revival(voters[0].host if voters else spare, source, request)
