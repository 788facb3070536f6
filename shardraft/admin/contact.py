"""Decides whether the hosts that a client cannot reach are also lost to the hosts that it can reach.

A firewall, a name or a certificate may keep only this client from a host. Reporting that as a lost quorum would invite
a forced recovery, which can lose acknowledged writes. So a host counts as lost only on the evidence of other hosts.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from shardraft.admin.availability import Availability, Need
from shardraft.admin.health.recovery import fenced_hosts
from shardraft.admin.view import IN_SYNC_SILENCE_MS_MAX, ClusterView, ShardView
from shardraft.requests.admin import REFUSED, StatusReply
from shardraft.types import NO_HOST, HostId

CONNECTING_MS_MAX: Final = 3_000
"""The time that a host needs after its start to connect to the others. Until then a missing contact proves nothing."""


@attrs.frozen(slots=True)
class Contact:
    """What the reachable hosts know about the unreachable ones."""

    running: frozenset[HostId]
    """The unreachable hosts with which some reachable process is still in contact."""
    unjudged: frozenset[HostId]
    """The hosts in ``running``, and the unreachable hosts about which no reachable host has any evidence."""
    inferred: frozenset[HostId]
    """The hosts that count as lost only because of the replicas' states, as no host reports on its link to them."""
    silent: frozenset[HostId]
    """The hosts in ``running`` that the leaders no longer hear. An idle link outlasts a dead machine by about 30 s."""
    availability: Availability
    """The conditions of the voters, given this evidence."""

    def is_unjudged(self, shard: ShardView) -> bool:
        """Returns whether ``shard`` has no reachable leader, but may be working among unreachable hosts."""
        return (
            shard.leader == NO_HOST
            and not self.unjudged.isdisjoint(shard.voting)
            and self.availability.has_quorum(shard, Need.ELECTION)
        )


def contact_of(view: ClusterView) -> Contact:
    """Collect the evidence of all reachable processes about the unreachable hosts."""
    absent = {host for shard in view.shards for host in shard.voting}
    absent |= {each.host for each in view.unreachable if not each.is_learner}
    absent -= {NO_HOST, *(reply.host for reply in view.hosts)}
    running = {learner.parent for learner in view.learners}
    fenced = fenced_hosts(view)
    reported = set(fenced)
    inferred: set[HostId] = set()
    for reply in view.hosts:
        links = {peer.host: peer.is_running for peer in reply.peers}
        for host, is_running in links.items():
            (running if is_running else reported).add(host)
        for host, is_running in _replica_evidence(reply):
            if host not in links:
                (running if is_running else inferred).add(host)
    running &= absent
    lost = set() if view.address_problem else (reported | inferred) - running
    unjudged = frozenset(absent - lost)
    availability = Availability.of_view(view, unjudged, fenced)
    # During an election, replicas report running hosts as lost.
    silent = frozenset(running & _unheard_hosts(view) if running and view.all_led else ())
    return Contact(frozenset(running), unjudged, frozenset((absent & lost) - reported), silent, availability)


def _unheard_hosts(view: ClusterView) -> set[HostId]:
    """Return the hosts that some replica has lost, except those that send messages or reject connections."""
    evidence = [each for reply in view.hosts for each in _replica_evidence(reply)]
    heard = {host for host, is_running in evidence if is_running}
    heard.update(peer.host for reply in view.hosts for peer in reply.peers if peer.is_running and peer.error)
    return {host for host, _ in evidence} - heard


def needs_confirmation(view: ClusterView) -> bool:
    """Returns whether a shard seems to have lost its quorum, but may only be in an election.

    The replicas' states do not distinguish the two.
    """
    if view.all_led:
        return False
    contact = contact_of(view)
    return any(
        contact.inferred & shard.voting and not contact.availability.has_quorum(shard, Need.ELECTION)
        for shard in view.shards
    )


def _replica_evidence(reply: StatusReply) -> Iterator[tuple[HostId, bool]]:
    """Yield other hosts, each with whether a voter on this host is in contact with it.

    A follower exchanges messages only with its leader, so it has no evidence about the other followers.
    """
    # A host that its peers reject has no leader either, although they are running.
    may_have_lost = reply.uptime_ms >= CONNECTING_MS_MAX and reply.readiness.code != REFUSED
    for status in reply.shards:
        membership = status.membership
        voters = membership.voters + membership.voters_outgoing
        if status.role == "stopped" or status.replica not in voters:
            continue  # Such a replica has no election timer, so it would name a dead leader forever.
        if status.role == "leader":
            for follower in status.followers:
                yield membership.host_of(follower.replica), follower.silent_ms <= IN_SYNC_SILENCE_MS_MAX
        elif status.leader != NO_HOST:
            yield status.leader, True
        elif may_have_lost:
            for replica in voters:
                yield membership.host_of(replica), False
