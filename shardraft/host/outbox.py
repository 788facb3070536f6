"""The output that the parts of a host collect during a turn."""

from __future__ import annotations

from shardraft.host.messages import LinkMessage, PeerMessage
from shardraft.host.serving.client_accounts import ClientAccounts
from shardraft.host.serving.reply_pacing import ReplyPacing
from shardraft.host.status.counters import Counters
from shardraft.host.turn import HostLogEvent, SnapshotCommand
from shardraft.requests import ClientReply
from shardraft.types import HostId


class Outbox:
    """Messages, replies, snapshot commands and log events, in the order in which they were added.

    The driver may send all of it at once, so nothing here may depend on a log write that is not durable yet. Such
    messages go to ``Commits.hold`` instead.
    """

    __slots__ = (
        "clients",
        "closes",
        "counters",
        "link_messages",
        "log_events",
        "pacing",
        "peer_messages",
        "replies",
        "snapshots",
    )

    def __init__(self) -> None:
        self.peer_messages: dict[HostId, list[PeerMessage]] = {}
        self.link_messages: dict[int, list[LinkMessage]] = {}
        self.replies: dict[int, list[ClientReply]] = {}
        self.snapshots: list[SnapshotCommand] = []
        self.closes: list[int] = []
        self.log_events: list[HostLogEvent] = []
        self.counters = Counters()
        self.clients = ClientAccounts()
        self.pacing = ReplyPacing()

    def to_host(self, host: HostId, message: PeerMessage) -> None:
        waiting = self.peer_messages.get(host)
        if waiting is None:
            self.peer_messages[host] = [message]
        else:
            waiting.append(message)

    def keepalive(self, host: HostId) -> None:
        """Send a frame to ``host`` in this turn, even if it is empty."""
        self.peer_messages.setdefault(host, [])

    def to_link(self, connection: int, message: LinkMessage) -> None:
        self.link_messages.setdefault(connection, []).append(message)

    def link_keepalive(self, connection: int) -> None:
        """Send a frame to a child or a parent in this turn, even if it is empty."""
        self.link_messages.setdefault(connection, [])

    def reply(self, connection: int, reply: ClientReply) -> None:
        waiting = self.replies.get(connection)
        if waiting is None:
            self.replies[connection] = [reply]
        else:
            waiting.append(reply)

    def take_peer_messages(self) -> tuple[tuple[HostId, tuple[PeerMessage, ...]], ...]:
        if not self.peer_messages:
            return ()
        taken, self.peer_messages = self.peer_messages, {}
        return tuple((host, tuple(messages)) for host, messages in taken.items())

    def take_link_messages(self) -> tuple[tuple[int, tuple[LinkMessage, ...]], ...]:
        if not self.link_messages:
            return ()
        taken, self.link_messages = self.link_messages, {}
        return tuple((connection, tuple(messages)) for connection, messages in taken.items())

    def take_replies(self) -> tuple[tuple[int, tuple[ClientReply, ...]], ...]:
        if not self.replies:
            return ()
        self.pacing.end_turn()
        taken, self.replies = self.replies, {}
        return tuple((connection, tuple(replies)) for connection, replies in taken.items())

    def take_snapshots(self) -> tuple[SnapshotCommand, ...]:
        if not self.snapshots:
            return ()
        taken, self.snapshots = self.snapshots, []
        self.counters.happened(taken)
        return tuple(taken)

    def take_closes(self) -> tuple[int, ...]:
        if not self.closes:
            return ()
        taken, self.closes = self.closes, []
        return tuple(taken)

    def take_log_events(self) -> tuple[HostLogEvent, ...]:
        if not self.log_events:
            return ()
        taken, self.log_events = self.log_events, []
        self.counters.happened(taken)
        return tuple(taken)
