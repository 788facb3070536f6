"""The liveness of one peer host, shared by all local groups, and the list of quiescent groups that depend on it.

A quiescent group sends no heartbeats. Its leader and followers rely on the host-level rounds between their hosts, and
read the ``Contact`` only when they need its timestamps (docs/protocol/raft.md, "Idle groups"). The host owns each
contact and runs the rounds. A Raft group only adds itself, removes itself and reads the timestamps.
"""

from __future__ import annotations

from itertools import takewhile

import attrs

from shardraft.types import ReplicaId, ShardId, Term


@attrs.frozen(slots=True)
class QuiescentGroup:
    """A quiescent group as listed in a host-to-host heartbeat: its shard, term, leader and receiving follower."""

    shard: ShardId
    term: Term
    from_replica: ReplicaId
    to_replica: ReplicaId


class Contact:
    """The liveness of one peer host, and the quiescent groups shared with it. Times are on this host's clock."""

    __slots__ = (
        "_changed",
        "_forgotten",
        "active_since_us",
        "active_us",
        "answered_us",
        "excepted",
        "is_open",
        "led_groups",
        "peer_receiving_us",
        "peer_sending_us",
        "version",
    )

    def __init__(self, first_version: int) -> None:
        self.is_open = True
        """Whether the connection to the peer is open. True unless it is known to be closed."""
        self.active_us = 0
        """When the peer's latest host-level heartbeat, or part of a long message from the peer, arrived."""
        self.active_since_us = 0
        """The start of the peer's current period of uninterrupted activity."""
        self.answered_us = 0
        """When the peer last replied to a host-level heartbeat, for the check-quorum of quiescent leaders on this host.

        When a group becomes quiescent, the last reply of its follower on the peer counts too.
        """
        self.peer_sending_us = 0
        """When part of a long message from the peer last arrived.

        The peer's heartbeats are queued behind such a message.
        """
        self.peer_receiving_us = 0
        """When the peer last reported receiving part of a long message.

        This host's heartbeats are queued behind that message.
        """
        self.led_groups: dict[ShardId, QuiescentGroup] = {}
        """The quiescent groups that this host leads and that have a follower on the peer."""
        self.excepted: set[ShardId] = set()
        """The shards that the peer lists as quiescent, but whose local replica is not.

        They are reported in the reply to the peer's host-level heartbeat, so that the peer wakes their leaders.
        """
        self.version = first_version
        """The version of ``led_groups``, incremented by each change."""
        self._changed: dict[ShardId, int] = {}
        """The ``version`` at which each shard was last added to or removed from ``led_groups``, oldest change first."""
        self._forgotten = first_version

    @property
    def silent_since_us(self) -> int:
        """When the peer last showed that it receives this host's messages.

        That is its last reply to a host-level heartbeat, or its last report of progress on a long message that delays
        the next heartbeat.
        """
        return max(self.answered_us, self.peer_receiving_us)

    def record_activity(self, now_us: int, pause_us_min: int) -> None:
        """Record that the peer is active. A gap of more than ``pause_us_min`` starts a new period of activity."""
        if now_us - self.active_us > pause_us_min:
            self.active_since_us = now_us
        self.active_us = max(self.active_us, now_us)

    # The list of quiescent groups that this host leads

    def add_group(self, group: QuiescentGroup, active_us: int) -> None:
        """Add a group that becomes quiescent. Its follower on the peer last replied at ``active_us``."""
        self.answered_us = max(self.answered_us, active_us)
        self.led_groups[group.shard] = group
        self._change(group.shard)

    def remove_group(self, shard: ShardId) -> None:
        """Remove the group of ``shard`` from ``led_groups``, if it is there."""
        if self.led_groups.pop(shard, None) is not None:
            self._change(shard)

    def version_of(self, shard: ShardId) -> int:
        """Return the ``version`` at which ``shard`` was last added to or removed from ``led_groups``."""
        return self._changed[shard]

    def changes_since(self, version: int, changes_max: int) -> tuple[int, list[ShardId]]:
        """Return the changes to ``led_groups`` after ``version``: the version that they lead to, and the changed
        shards.

        At most ``changes_max`` shards are returned, oldest change first.
        """
        if version == self.version:
            return version, []
        newest_first = takewhile(lambda shard: self._changed[shard] > version, reversed(self._changed))
        shards = list(newest_first)[::-1]
        if len(shards) <= changes_max:
            return self.version, shards
        return self._changed[shards[changes_max - 1]], shards[:changes_max]

    def forget_until(self, version: int) -> None:
        """Forget the shards that were removed from ``led_groups`` up to ``version``, which the peer has
        acknowledged.
        """
        if version <= self._forgotten:
            return
        self._forgotten = version
        changed = self._changed
        old = takewhile(lambda shard: changed[shard] <= version, list(changed))
        for shard in [shard for shard in old if shard not in self.led_groups]:
            del changed[shard]

    def _change(self, shard: ShardId) -> None:
        self.version += 1
        self._changed.pop(shard, None)
        self._changed[shard] = self.version
