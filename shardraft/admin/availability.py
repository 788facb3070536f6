"""Classifies each voter once, and decides in one table which voters count toward a quorum for which need."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set
from enum import Enum, Flag, auto
from typing import Final

import attrs

from shardraft.admin.view import ClusterView, ShardView
from shardraft.placement.state import ClusterState, ShardState
from shardraft.requests.admin import DISK_STALLED, Refused, StatusReply
from shardraft.types import HostId, ShardId


class Condition(Flag):
    """What is wrong with one voter of one shard. Several conditions can apply at once."""

    NONE = 0
    DOWN = auto()
    """Its host does not answer, and the other hosts have lost it too."""
    UNJUDGED = auto()
    """Its host does not answer this client, but may be running."""
    FENCED = auto()
    """A recovery has declared its host lost."""
    BROKEN = auto()
    """Its host answers, but the replica is absent, empty or stopped."""
    STALLED = auto()
    """It needs a snapshot, or does not respond to its leader."""
    HUNG = auto()
    """A log write hangs on its host, which still responds to the leader."""
    BEHIND = auto()
    """No leader reports that it keeps up."""
    UNREADY = auto()
    """Its host reports that it is not ready."""
    SPACE_WARNING = auto()
    """Its host reports a lack of space, whether or not it refuses writes."""
    LOW = auto()
    """Its host has no space for puts."""
    FULL = auto()
    """Its host has no space even for deletes, and stores no entries."""
    AWAY = auto()
    """Its host is in maintenance. Only the planner's state shows that."""


class Need(Enum):
    """What a check requires of the voters that it counts."""

    MEMBERSHIP = auto()
    RETURN = auto()
    RUNNING_HOST = auto()
    ELECTION = auto()
    COMMIT = auto()
    REACHABLE_HOST = auto()
    WORKING_REPLICA = auto()
    DELETES = auto()
    PUTS = auto()
    REPLACEMENT = auto()
    FAILOVER = auto()
    STOP = auto()
    STOP_OF_FULL_HOSTS = auto()
    PUTS_AFTER_STOP = auto()
    MAINTENANCE = auto()


_FAILED: Final = Condition.DOWN | Condition.BROKEN
_UNREACHABLE: Final = Condition.DOWN | Condition.UNJUDGED
_MISSING: Final = _FAILED | _UNREACHABLE
_NOT_CURRENT: Final = _MISSING | Condition.BEHIND | Condition.UNREADY

DISQUALIFYING: Final = {
    # Whether a quorum is possible at all, and whether it is possible without a recovery.
    Need.MEMBERSHIP: Condition.NONE,
    Need.RETURN: Condition.FENCED,
    # These rows report an outage, which invites a forced recovery. So an unjudged voter counts.
    Need.RUNNING_HOST: Condition.DOWN,
    Need.ELECTION: _FAILED,
    Need.COMMIT: _FAILED | Condition.STALLED | Condition.HUNG,
    # The remaining rows promise something, so an unjudged voter does not count.
    Need.REACHABLE_HOST: _UNREACHABLE,
    Need.WORKING_REPLICA: _MISSING,
    Need.DELETES: _MISSING | Condition.FULL,
    Need.PUTS: _MISSING | Condition.LOW,
    Need.REPLACEMENT: _UNREACHABLE | Condition.SPACE_WARNING,
    # A voter that only lags catches up after a failure. A planned stop can wait for that.
    Need.FAILOVER: _MISSING | Condition.STALLED | Condition.UNREADY | Condition.LOW,
    Need.STOP: _NOT_CURRENT | Condition.FULL,
    # Full hosts store no entries anyway, and must stay stoppable for their repair.
    Need.STOP_OF_FULL_HOSTS: _NOT_CURRENT,
    Need.PUTS_AFTER_STOP: _NOT_CURRENT | Condition.LOW,
    # A stop is judged for this moment. Maintenance lasts, and a host that is away may stop at any time during it.
    Need.MAINTENANCE: _MISSING | Condition.AWAY,
}
"""The conditions that keep a voter from counting for each need."""


@attrs.frozen(slots=True)
class Availability:
    """The conditions of all voters of a cluster."""

    _conditions: Mapping[ShardId, Mapping[HostId, Condition]]

    @classmethod
    def of_view(cls, view: ClusterView, unjudged: Set[HostId], fenced: Set[HostId]) -> Availability:
        """Classify the voters by the hosts' status replies. ``contact_of`` determines the arguments."""
        answered = {reply.host: _host_conditions(reply) for reply in view.hosts}

        def conditions(shard: ShardView, host: HostId) -> Condition:
            if host not in answered:
                absence = Condition.UNJUDGED if host in unjudged else Condition.DOWN
                return absence | _if(host in fenced, Condition.FENCED)
            return (
                answered[host]
                | _if(host in shard.missing, Condition.BROKEN)
                | _if(host in shard.stalled, Condition.STALLED)
                | _if(host not in shard.in_sync, Condition.BEHIND)
            )

        return cls({shard.shard: {host: conditions(shard, host) for host in shard.voting} for shard in view.shards})

    @classmethod
    def of_state(cls, state: ClusterState) -> Availability:
        """Classify the voters by the planner's state, which has only the conditions of ``Need.MAINTENANCE``."""
        of_hosts = {
            host: _if(not each.answers, Condition.DOWN) | _if(bool(each.away_ms), Condition.AWAY)
            for host, each in state.hosts.items()
        }

        def conditions(shard: ShardState, host: HostId) -> Condition:
            return of_hosts.get(host, Condition.NONE) | _if(host in shard.stopped, Condition.BROKEN)

        return cls({shard.shard: {host: conditions(shard, host) for host in shard.voters} for shard in state.shards})

    def voters_with(self, shard: ShardView | ShardState, conditions: Condition) -> set[HostId]:
        """Return the voters of ``shard`` that have any of ``conditions``."""
        return {host for host, each in self._conditions[shard.shard].items() if each & conditions}

    def disqualified(self, shard: ShardView | ShardState, need: Need) -> set[HostId]:
        return self.voters_with(shard, DISQUALIFYING[need])

    def qualified(self, shard: ShardView | ShardState, need: Need, without: Collection[HostId] = ()) -> set[HostId]:
        return set(self._conditions[shard.shard]).difference(self.disqualified(shard, need), without)

    def has_quorum(self, shard: ShardView | ShardState, need: Need, without: Collection[HostId] = ()) -> bool:
        """Returns whether the voters that qualify for ``need``, other than those in ``without``, form a quorum."""
        voters = self.qualified(shard, need, without)
        return shard.is_quorum(voters) if isinstance(shard, ShardView) else 2 * len(voters) > len(shard.voters)


def _host_conditions(reply: StatusReply) -> Condition:
    return (
        _if(not reply.readiness.ready, Condition.UNREADY)
        | _if(reply.readiness.code == DISK_STALLED, Condition.HUNG)
        | _if(bool(reply.room.reason), Condition.SPACE_WARNING)
        | _if(reply.room.refused >= Refused.PUTS, Condition.LOW)
        | _if(reply.room.refused >= Refused.WRITES, Condition.FULL)
    )


def _if(applies: bool, condition: Condition) -> Condition:
    return condition if applies else Condition.NONE
