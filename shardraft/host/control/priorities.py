"""Applies leader priorities, drains and maintenance to the transfers that a host starts without the planner.

Elections ignore all three, so they can never leave a shard without a leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from shardraft.host.lifecycle import PREFERRED_REPLICA
from shardraft.host.voter import Voter
from shardraft.raft.ranking import HostPreferences
from shardraft.shards.labels import LEADER_PRIORITY_DEFAULT
from shardraft.shards.marks import MarkKind
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NO_REPLICA, ReplicaId


def apply_preferences(shard_map: ShardMap, voters: Iterable[Voter], touch: Callable[[Voter], None]) -> None:
    """Update the preferred replica and the ``HostPreferences`` of each voter from ``shard_map``."""
    preferences = _preferences_of(shard_map)
    for voter in voters:
        raft = voter.raft
        if voter.stopped:
            continue
        preferred = _preferred_replica(voter, preferences) if shard_map.labels else raft.preferred
        # A quiescent leader must notice that the maintenance of the preferred replica's host has ended.
        may_return = raft.preferred_target != NO_REPLICA and raft.preferences.leaving != preferences.leaving
        raft.preferences = preferences
        if may_return or preferred != raft.preferred:
            raft.prefer(preferred)
            touch(voter)


def _preferences_of(shard_map: ShardMap) -> HostPreferences:
    leaving = [mark.host for mark in shard_map.marks if mark.value and mark.kind in (MarkKind.DRAIN, MarkKind.AWAY)]
    priorities = {label.host: label.leader_priority for label in shard_map.labels}
    return HostPreferences(frozenset(leaving), priorities, LEADER_PRIORITY_DEFAULT)


def _preferred_replica(voter: Voter, preferences: HostPreferences) -> ReplicaId:
    """Return the shard's preferred replica, or ``NO_REPLICA`` if another voter has a higher leader priority.

    Otherwise Raft would transfer the leadership to that replica after each election, and the planner would undo it.
    """
    membership = voter.raft.membership
    priorities = {replica: preferences.priority_of(membership.host_of(replica)) for replica in membership.voters}
    is_outranked = PREFERRED_REPLICA in priorities and priorities[PREFERRED_REPLICA] < max(priorities.values())
    return NO_REPLICA if is_outranked else PREFERRED_REPLICA
