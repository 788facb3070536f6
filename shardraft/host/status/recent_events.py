"""The latest events that matter to an operator, which a host's status reply reports for the status page.

The list is in memory only. Every replica observes a split or a move, so only the shard's leader records it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.host.turn import (
    DiskSpaceLogEvent,
    HostLogEvent,
    ReplicaStopped,
    ShardForceRecovered,
    ShardSplit,
    ThrottlingChanged,
)
from shardraft.host.voter import Voter
from shardraft.raft.ready import BecameLeader, Reconfigured, StateLost
from shardraft.reporting import named
from shardraft.requests.admin import RecentEvent
from shardraft.types import HostId, Membership, ReplicaId, ShardId

EVENTS_MAX: Final = 32
"""The most events that a host keeps. A further event replaces the oldest."""
MERGE_US: Final = 2_000_000
"""Events that differ only in their shard become one event, if they follow the first of them within this time.

Otherwise the elections after the loss of one host would displace all other events.
"""
_SHARDS: Final = "{shards}"


class _Event:
    """An event whose ``template`` has ``_SHARDS`` in the place of its shards, if it has any."""

    def __init__(self, kind: str, template: str, at_us: int) -> None:
        self.kind = kind
        self.template = template
        self.at_us = at_us
        self.shards: set[ShardId] = set()
        self.text = ""
        """The template with the shards filled in, or empty if they have changed since the last report."""


class RecentEvents:
    """The latest ``EVENTS_MAX`` events of one host or learner."""

    def __init__(self, host: HostId, voters: dict[ShardId, Voter]) -> None:
        self._host = host
        self._name = f"host {host}"
        self._voters = voters
        self._events: list[_Event] = []
        """Oldest first."""

    def started(self, incarnation: int, now_us: int, *, is_learner: bool) -> None:
        self._name = name = f"{'learner' if is_learner else 'host'} {self._host}"
        if incarnation > 1:
            self._add("restart", f"{name} restarted", 0, now_us)
        else:
            self._add("start", f"{name} started", 0, now_us)

    def peer_disconnected(self, peer: HostId, now_us: int) -> None:
        self._add("disconnect", f"host {peer} disconnected", 0, now_us)

    def record(self, log_events: Sequence[HostLogEvent], now_us: int) -> None:
        """Keep those of a turn's log events that matter to an operator."""
        name = self._name
        for event in log_events:
            if isinstance(event, BecameLeader):
                self._add("election", f"{name} became the leader of {_SHARDS}", event.shard, now_us)
            elif isinstance(event, ShardSplit):
                if self._leads(event.shard):
                    self._add("split", f"shard {event.child} was split from shard {event.shard}", 0, now_us)
            elif isinstance(event, Reconfigured):
                # A joint configuration lasts only until the next entry, so it is not worth an event.
                if self._leads(event.shard) and not event.membership.voters_outgoing:
                    self._add("move", _describe_membership(event.membership), event.shard, now_us)
            elif isinstance(event, DiskSpaceLogEvent):
                state = "is low on space for data" if event.is_low else "has enough space again"
                self._add("disk", f"{name} {state}", 0, now_us)
            elif isinstance(event, ThrottlingChanged):
                state = "is throttled" if event.is_throttled else "has enough CPU time again"
                self._add("throttling", f"{name} {state}", 0, now_us)
            elif isinstance(event, (ReplicaStopped, StateLost)):
                self._add("fault", f"{name} stopped serving {_SHARDS}: its log has the reason", event.shard, now_us)
            elif isinstance(event, ShardForceRecovered):
                self._add("recovery", f"an operator recovered {_SHARDS} on {name}", event.shard, now_us)

    def report(self, now_us: int) -> tuple[RecentEvent, ...]:
        """Return the events, oldest first."""
        for event in self._events:
            if not event.text:
                event.text = event.template.replace(_SHARDS, named("shard", event.shards))
        return tuple([RecentEvent(each.kind, each.text, max(0, now_us - each.at_us) // 1000) for each in self._events])

    def _leads(self, shard: ShardId) -> bool:
        voter = self._voters.get(shard)
        return voter is not None and voter.raft.leading is not None

    def _add(self, kind: str, template: str, shard: ShardId, now_us: int) -> None:
        """Add an event, or merge it into a recent one. ``shard`` is 0 if ``template`` has no place for shards."""
        similar = [each for each in self._events if now_us - each.at_us <= MERGE_US and each.template == template]
        event = similar[0] if similar else _Event(kind, template, now_us)
        if not similar:
            self._events.append(event)
            if len(self._events) > EVENTS_MAX:
                del self._events[0]
        if shard:
            event.shards.add(shard)
            event.text = ""


def _describe_membership(membership: Membership) -> str:
    def hosts(replicas: tuple[ReplicaId, ...]) -> str:
        return named("host", [membership.host_of(replica) for replica in replicas])

    if not membership.staging:
        return f"the voters of {_SHARDS} are now on {hosts(membership.voters)}"
    if membership.leaving:
        return f"{_SHARDS} began to move from {hosts(membership.leaving)} to {hosts(membership.staging)}"
    return f"{_SHARDS} began to add a voter on {hosts(membership.staging)}"
