"""The main loop's turns: events into the host, messages, batches and replies out of it.

This module is compiled, since a busy host does nothing else; ``Driver`` is what waits between turns, and what carries
out that which is rare.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from shardraft.host.host import Host
from shardraft.host.messages import LinkMessage, PeerMessage
from shardraft.host.turn import LevelTurn, Turn
from shardraft.requests import ClientReply
from shardraft.server.arrivals import Arrivals, LogCommitted
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.commits import LogCommits
from shardraft.types import HostId
from shardraft.wire.client import encode_reply
from shardraft.wire.peer import SIGN_OF_LIFE, encode_link_frame, encode_peer_frame


class FrameSink(Protocol):
    """Something that takes whole frames without blocking; False means that it is full or gone."""

    def send(self, data: bytes) -> bool: ...


class Closable(FrameSink, Protocol):
    """A connection: a sink that can be closed at once."""

    def close(self) -> None: ...


class Network:
    """Sends what a turn hands out. Never blocks: a full sink drops a peer's frame, a client is closed."""

    def __init__(self) -> None:
        self.peers: dict[HostId, FrameSink] = {}
        """Those that there is a connection to."""
        self.connections: dict[int, Closable] = {}
        self.frames_dropped = 0

    def send(self, messages: tuple[tuple[HostId, tuple[PeerMessage, ...]], ...]) -> None:
        """One frame per peer, unless it would be too large. What is dropped, Raft sends again."""
        by_host: dict[HostId, tuple[PeerMessage, ...]] = {}
        for host, of_host in messages:
            by_host[host] = by_host[host] + of_host if host in by_host else of_host
        for host, of_host in by_host.items():
            peer = self.peers.get(host)
            if peer is None or not peer.send(encode_peer_frame(of_host) if of_host else SIGN_OF_LIFE):
                self.frames_dropped += 1

    def send_links(self, messages: tuple[tuple[int, tuple[LinkMessage, ...]], ...]) -> None:
        """A link is an ordered stream: one that cannot take a frame is closed, and attaches anew."""
        for number, of_link in messages:
            connection = self.connections.get(number)
            if connection is None:
                continue
            if not connection.send(encode_link_frame(of_link) if of_link else SIGN_OF_LIFE):
                connection.close()

    def reply(self, replies: tuple[tuple[int, tuple[ClientReply, ...]], ...]) -> None:
        """A client that does not read its replies is closed when its outbox is full."""
        for number, of_client in replies:
            connection = self.connections.get(number)
            if connection is None:
                continue  # It went away; its writes stand, its reads need no answer.
            if not connection.send(b"".join([encode_reply(reply) for reply in of_client])):
                connection.close()

    def close(self, number: int) -> None:
        connection = self.connections.get(number)
        if connection is not None:
            connection.close()


class Turns:
    """Takes turns of ``host`` over what has arrived.

    ``commits`` takes the log batch of a turn, ``carry_out`` everything of it that is neither messages, replies nor log,
    and ``carry_out_levels`` what it brings for the feature level, before anything else of it leaves.
    """

    def __init__(
        self,
        host: Host,
        network: Network,
        arrivals: Arrivals,
        turn_events_max: int,
        commits: LogCommits,
        carry_out: Callable[[Turn], None],
        carry_out_levels: Callable[[LevelTurn], None],
    ) -> None:
        self._host = host
        self._network = network
        self._arrivals = arrivals
        self._turn_events_max = turn_events_max
        self._commits = commits
        self._carry_out = carry_out
        self._carry_out_levels = carry_out_levels

    def go_on(self, until: Callable[[], bool]) -> None:
        """Take turns while there is one to take and no other task is due, for as long as ``until()`` is not true."""
        arrivals = self._arrivals
        while not until() and (arrivals.are_there() or arrivals.come(self.next_deadline_us)):
            self.take()

    @property
    def next_deadline_us(self) -> int:
        """When a turn is to be taken at the latest."""
        return min(self._host.next_deadline_us, self._commits.due_us)

    def take(self) -> None:
        """Step what has arrived, begin a turn, carry it out."""
        host = self._host
        self._commits.hear()
        durable: list[tuple[HostId, tuple[PeerMessage, ...]]] = []
        for event in self._arrivals.take(self._turn_events_max):
            if isinstance(event, LogCommitted):
                for number in event.numbers:
                    durable += host.finish_turn(number, now_us()).messages
            else:
                host.step(event)
        self.begin(durable)

    def begin(self, durable: list[tuple[HostId, tuple[PeerMessage, ...]]]) -> None:
        """Begin a turn and carry it out. ``durable``: what rested on finished commits.

        It shares the frames of this turn: a frame costs more than waiting for it.
        """
        turn = self._host.begin_turn(now_us())
        if turn.levels is not None:
            self._carry_out_levels(turn.levels)
        if durable:
            self._network.send((*durable, *turn.messages))
        elif turn.messages:
            self._network.send(turn.messages)
        if turn.link_messages:
            self._network.send_links(turn.link_messages)  # Before the replies: a writer may go and read there.
        if turn.log_batch is not None:
            self._commits.commit(turn.number, turn.log_batch)
        elif self._commits.due_us <= now_us():
            self._commits.go_on()
        if turn.replies:
            self._network.reply(turn.replies)
        if _has_more(turn):
            self._carry_out(turn)


def _has_more(turn: Turn) -> bool:
    """Whether there is anything of it that is rare."""
    if turn.state_batch is not None or turn.shard_map is not None or turn.addresses is not None:
        return True
    return bool(turn.snapshots or turn.replicas or turn.closes or turn.log_events or turn.dials or turn.fences)
