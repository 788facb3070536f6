"""Host-level heartbeat rounds, which replace the heartbeats of quiescent groups.

See docs/protocol/raft.md, "Idle groups".
"""

from __future__ import annotations

from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.messages import ROUND_CHANGES_MAX, Round, RoundReply
from shardraft.host.voter import Voter
from shardraft.raft.clock import pause_us_min
from shardraft.raft.contact import Contact, QuiescentGroup
from shardraft.raft.ready import Refused
from shardraft.types import INTEGER_MAX, NEVER_US, NO_SHARD, HostId, ShardId

_ROUNDS_MIN: Final = 3
"""The number of heartbeat rounds per minimum election timeout, but rounds are at least ``heartbeat_ms`` apart.

The number is low because wake-ups are the main cost of an idle host, and only rounds wake such a host.
"""


class _Peer:
    """The state of the rounds to and from one other host."""

    __slots__ = (
        "acked_version",
        "answered",
        "contact",
        "followed",
        "last_received",
        "owes_reply",
        "sent",
        "silent",
        "version",
    )

    def __init__(self, first_number: int) -> None:
        self.contact = Contact(first_number)
        self.sent = self.answered = first_number
        """The numbers of the last round that was sent to the peer, and of the last that it acknowledged."""
        self.acked_version = 0
        """The version of this host's list of groups that the peer is known to have; 0 if unknown."""
        self.last_received = 0
        """The number of the last round received from the peer."""
        self.owes_reply = False
        """Whether the peer's last round is still unanswered."""
        self.version = 0
        """The version of the peer's list of groups that this host has."""
        self.followed: set[ShardId] = set()
        """The shards on the peer's list: the quiescent groups that it leads."""
        self.silent = False
        """Whether the peer's rounds have timed out, so that the local quiescent followers of the peer's leaders use
        their own election timers again.
        """


class Rounds:
    """Sends and answers the host-level heartbeat rounds of one host.

    A round proves only that the peer's process is alive, and affects only election timers and check-quorum. So an error
    here can cause a wake-up or an election, but never a safety violation.

    To minimize wake-ups, hosts synchronize their rounds. A host sends all its rounds in one turn, and sends them early
    if a peer's round arrives shortly before they are due. A reply without exceptions is piggybacked on the next round.
    So two hosts exchange one frame in each direction per interval.
    """

    def __init__(self, context: HostContext) -> None:
        self._first_number = context.first_number
        self._voters = context.voters
        self._outbox = context.outbox
        self._touch = context.touch
        self._silence_us = context.config.raft.election_timeout_ms * 1000
        self._pause_us_min = pause_us_min(context.config.raft)
        self._round_us = max(1000 * context.config.raft.heartbeat_ms, self._silence_us // _ROUNDS_MIN)
        self._peers: dict[HostId, _Peer] = {}
        self._due_us = 0

    def contact_of(self, host: HostId) -> Contact:
        """Return the ``Contact`` for ``host``, through which the Raft groups use the rounds."""
        return self._peer(host).contact

    def _peer(self, host: HostId) -> _Peer:
        peer = self._peers.get(host)
        if peer is None:
            peer = self._peers[host] = _Peer(self._first_number)
        return peer

    def connection_changed(self, host: HostId, *, is_open: bool) -> None:
        """Record that the connection from ``host`` has closed or was reestablished."""
        self.contact_of(host).is_open = is_open

    # Long messages, which delay the rounds and all other messages on their link.

    def peer_is_sending(self, host: HostId, now_us: int) -> None:
        """Handle part of a long message from ``host``: treat it as a heartbeat, and send a keepalive in return."""
        peer = self._peer(host)
        peer.contact.peer_sending_us = now_us
        peer.contact.record_activity(now_us, self._pause_us_min)
        peer.silent = False
        self._outbox.keepalive(host)

    def peer_is_receiving(self, host: HostId, now_us: int) -> None:
        """Record that ``host`` reports having received part of a long message from this host."""
        self._peer(host).contact.peer_receiving_us = now_us

    # Timers.

    @property
    def deadline_us(self) -> int | None:
        """When ``tick`` or ``send`` must next be called, or None if there is nothing to wait for."""
        deadline_us = NEVER_US
        for peer in self._peers.values():
            contact = peer.contact
            if self._due_us < deadline_us and (peer.owes_reply or self._has_rounds(peer)):
                deadline_us = self._due_us
            if contact.led_groups and contact.silent_since_us + self._silence_us < deadline_us:
                deadline_us = contact.silent_since_us + self._silence_us
            if peer.followed and not peer.silent and contact.active_us + self._silence_us < deadline_us:
                deadline_us = contact.active_us + self._silence_us
        return deadline_us if deadline_us < NEVER_US else None

    def tick(self, now_us: int) -> None:
        """Handle the peers that have been silent for the minimum election timeout.

        Quiescent leaders with a follower on such a peer wake up, and quiescent followers of it use their own election
        timers again.
        """
        for peer in self._peers.values():
            contact = peer.contact
            if contact.led_groups and now_us >= contact.silent_since_us + self._silence_us:
                for shard in list(contact.led_groups):
                    self._wake_leader(peer, shard, now_us)
            if peer.followed and not peer.silent and now_us >= contact.active_us + self._silence_us:
                peer.silent = True
                for voter in self._quiescent(peer, peer.followed):
                    voter.raft.contact_silent(now_us)
                    self._touch(voter)

    def send(self, now_us: int) -> None:
        """Send the rounds and replies that are due. Must be called after all voters have run in this turn."""
        if now_us < self._due_us:
            return
        for host, peer in self._peers.items():
            if self._has_rounds(peer):
                self._due_us = now_us + self._round_us
                peer.sent += 1
                self._outbox.to_host(host, self._round(peer))
            if peer.owes_reply:
                self._due_us = now_us + self._round_us
                self._answer(host, peer)

    def _has_rounds(self, peer: _Peer) -> bool:
        contact = peer.contact
        version = contact.version
        return bool(contact.led_groups) or (version != peer.acked_version and version != self._first_number)

    def _round(self, peer: _Peer) -> Round:
        contact = peer.contact
        if contact.version == peer.acked_version:
            return Round(peer.sent, peer.acked_version, peer.acked_version)
        version, shards = contact.changes_since(peer.acked_version, ROUND_CHANGES_MAX)
        groups = tuple(contact.led_groups[shard] for shard in shards if shard in contact.led_groups)
        removed = tuple(shard for shard in shards if shard not in contact.led_groups)
        return Round(peer.sent, version, peer.acked_version, groups, removed)

    # Receiving rounds.

    def received(self, host: HostId, message: Round, now_us: int) -> None:
        """Apply a round's changes to the peer's list of groups, and reply now or with the next round.

        A round that arrives after a later one is ignored.
        """
        changes = len(message.groups) + len(message.removed)
        if not 0 <= message.since <= message.version <= INTEGER_MAX or changes > ROUND_CHANGES_MAX:
            self._refuse(f"an impossible round {message.number} of host {host}")
            return
        peer = self._peer(host)
        if message.number <= peer.last_received:
            return
        peer.last_received = message.number
        peer.contact.record_activity(now_us, self._pause_us_min)
        peer.silent = False
        if message.since == 0:
            self._remove_groups(peer, sorted(peer.followed), now_us)
            peer.version = 0
        if message.since <= peer.version <= message.version:
            peer.version = message.version
            if changes:
                self._remove_groups(peer, message.removed, now_us)
                for group in message.groups:
                    self._add_group(host, peer, group, now_us)
        peer.owes_reply = True
        if peer.contact.excepted or peer.version != message.version or not self._has_rounds(peer):
            self._answer(host, peer)
        if self._due_us - now_us <= self._round_us // 2:
            self._due_us = min(self._due_us, now_us)

    def _answer(self, host: HostId, peer: _Peer) -> None:
        """Reply to the peer's last round.

        The exceptions are computed when the reply is sent, so no reply vouches for a follower that has stopped
        following that leader since the round arrived.
        """
        peer.owes_reply = False
        excepted = tuple(sorted(peer.contact.excepted)[:ROUND_CHANGES_MAX])
        self._outbox.to_host(host, RoundReply(peer.last_received, peer.version, excepted))

    def _remove_groups(self, peer: _Peer, shards: tuple[ShardId, ...] | list[ShardId], now_us: int) -> None:
        for voter in self._quiescent(peer, shards):
            voter.raft.wake(now_us)
            self._touch(voter)
        peer.followed.difference_update(shards)
        peer.contact.excepted.difference_update(shards)

    def _add_group(self, host: HostId, peer: _Peer, group: QuiescentGroup, now_us: int) -> None:
        voter = self._voters.get(group.shard)
        contact = peer.contact
        peer.followed.add(group.shard)
        contact.excepted.discard(group.shard)
        known = voter is not None and not voter.stopped and voter.is_at(group.from_replica, host)
        if voter is not None and known and voter.raft.quiesce(contact, group, now_us):
            self._touch(voter)
            return
        contact.excepted.add(group.shard)
        if voter is not None and voter.raft.quiescent_contact is contact:
            voter.raft.wake(now_us)
            self._touch(voter)

    def _quiescent(self, peer: _Peer, shards: set[ShardId] | tuple[ShardId, ...] | list[ShardId]) -> list[Voter]:
        voters = [self._voters[shard] for shard in sorted(shards) if shard in self._voters]
        return [voter for voter in voters if voter.raft.quiescent_contact is peer.contact]

    # Receiving replies.

    def answered(self, host: HostId, message: RoundReply, now_us: int) -> None:
        """Handle a reply to a round: record that the peer is alive, and wake the groups that it lists as exceptions."""
        peer = self._peer(host)
        contact = peer.contact
        if message.number > peer.sent or message.version > INTEGER_MAX or len(message.excepted) > ROUND_CHANGES_MAX:
            self._refuse(f"host {host} answers round {message.number}, never sent, or impossibly")
            return
        if message.number <= peer.answered:
            return
        peer.answered = message.number
        if max(peer.acked_version, self._first_number) <= message.version <= contact.version:
            peer.acked_version = message.version
            contact.forget_until(message.version)
            for shard in message.excepted:
                if shard in contact.led_groups and contact.version_of(shard) <= message.version:
                    self._wake_leader(peer, shard, now_us)
        else:
            peer.acked_version = (
                0  # The peer restarted, or missed changes that were discarded here. Send it the complete list.
            )
        # Record the reply's time last, so that it is no evidence of a live follower for the leaders woken above.
        contact.answered_us = max(contact.answered_us, now_us)

    def _wake_leader(self, peer: _Peer, shard: ShardId, now_us: int) -> None:
        voter = self._voters.get(shard)
        if voter is None:
            peer.contact.remove_group(shard)
            return
        voter.raft.wake(now_us)
        peer.contact.remove_group(shard)
        self._touch(voter)

    def _refuse(self, reason: str) -> None:
        self._outbox.log_events.append(Refused(NO_SHARD, reason))
