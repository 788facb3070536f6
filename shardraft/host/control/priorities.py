"""Applies leader priorities to the leadership transfers that a host starts without the planner.

Elections ignore priorities, so a priority can never leave a shard without a leader.
"""

from __future__ import annotations

from shardraft.host.lifecycle import PREFERRED_REPLICA
from shardraft.host.voter import Voter, live_followers
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NO_REPLICA, ReplicaId


def preferred_replica(voter: Voter, shard_map: ShardMap) -> ReplicaId:
    """Return the shard's preferred replica, or ``NO_REPLICA`` if another voter has a higher leader priority.

    Otherwise Raft would transfer the leadership to that replica after each election, and the planner would undo it.
    """
    priorities = _priorities(voter, shard_map)
    is_outranked = PREFERRED_REPLICA in priorities and priorities[PREFERRED_REPLICA] < max(priorities.values())
    return NO_REPLICA if is_outranked else PREFERRED_REPLICA


def successor(voter: Voter, shard_map: ShardMap, now_us: int) -> ReplicaId | None:
    """Return the up-to-date voter with the highest leader priority, or None if priorities do not decide."""
    priorities = _priorities(voter, shard_map)
    candidates = [
        (priorities[each.replica], each.match_index, each.replica)
        for each in live_followers(voter, now_us)
        if each.replica in priorities and each.is_fit_to_lead and each.match_index >= voter.raft.commit_index
    ]
    return max(candidates)[2] if candidates and max(candidates)[0] > min(priorities.values()) else None


def _priorities(voter: Voter, shard_map: ShardMap) -> dict[ReplicaId, int]:
    membership = voter.raft.membership
    return {replica: shard_map.label_of(membership.host_of(replica)).leader_priority for replica in membership.voters}
