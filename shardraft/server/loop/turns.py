"""Executes the main loop's turns: feeds events to the host, and sends out its messages, log batches and replies.

This module is compiled, because a busy host spends nearly all its time here. ``Driver`` waits between turns, and
executes the less frequent kinds of output.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from shardraft.host.host import Host
from shardraft.host.messages import LinkMessage, PeerMessage
from shardraft.host.turn import LevelTurn, Turn
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.requests import ClientReply, MapReply, StatusReply
from shardraft.requests.admin import AdminReply
from shardraft.requests.placement import HostReport
from shardraft.server.loop.arrivals import Arrivals, LogCommitted
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.commits import LogCommits
from shardraft.types import NEVER_US, HostId
from shardraft.wire.client import encode_reply
from shardraft.wire.peer import KEEPALIVE_FRAME, encode_link_frame, encode_peer_frame

LISTED_SHARDS_MAX: Final = 128
"""A reply that lists more shards is encoded on a thread. Each shard takes up to 80 us, even in the compiled build."""
GATHER_PENDING_MIN: Final = 3
"""With fewer requests pending, new ones are always read at once, because there are too few callers to share a turn."""


def _listed_shards(reply: ClientReply) -> int:
    if isinstance(reply, (MapReply, HostReport)):
        return len(reply.shard_map.shards)
    return len(reply.shards) if isinstance(reply, StatusReply) else 0


class FrameSink(Protocol):
    """Accepts complete frames without blocking. ``send`` returns False if the sink is full or closed."""

    def send(self, data: bytes) -> bool: ...


class Closable(FrameSink, Protocol):
    """A ``FrameSink`` that can be closed without waiting, such as a connection."""

    def close(self) -> None: ...


class Network:
    """Sends a turn's output without blocking.

    If an outbox is full, a frame to a peer is dropped, and any other connection is closed.
    """

    def __init__(self) -> None:
        self.peers: dict[HostId, FrameSink] = {}
        """The outbound connection to each peer that is currently connected."""
        self.connections: dict[int, Closable] = {}
        """The connections of clients, children and parents, by connection number."""
        self.encode_later: Callable[[int, ClientReply], bool] = lambda number, reply: False
        """Takes over the encoding of a long reply for a connection, and returns whether it did. Set by the driver."""

    def send(self, messages: tuple[tuple[HostId, tuple[PeerMessage, ...]], ...]) -> None:
        """Send each peer its messages in one frame. A frame that does not fit is dropped, and Raft retries."""
        by_host: dict[HostId, tuple[PeerMessage, ...]] = {}
        for host, of_host in messages:
            by_host[host] = by_host[host] + of_host if host in by_host else of_host
        for host, of_host in by_host.items():
            peer = self.peers.get(host)
            if peer is not None:
                peer.send(encode_peer_frame(of_host) if of_host else KEEPALIVE_FRAME)

    def send_links(self, messages: tuple[tuple[int, tuple[LinkMessage, ...]], ...]) -> None:
        """Send messages to parents and children.

        A link must not have gaps, so it is closed if a frame does not fit. The learner then attaches again.
        """
        for number, of_link in messages:
            connection = self.connections.get(number)
            if connection is None:
                continue
            if not connection.send(encode_link_frame(of_link) if of_link else KEEPALIVE_FRAME):
                connection.close()

    def reply(self, replies: tuple[tuple[int, tuple[ClientReply, ...]], ...]) -> None:
        """Send replies to clients. A client whose outbox is full is disconnected."""
        for number, of_client in replies:
            connection = self.connections.get(number)
            if connection is None:
                continue  # The client has disconnected. Its writes remain applied, and its replies are dropped.
            frames = [encode_reply(reply) for reply in of_client if not self._is_encoded_later(number, reply)]
            if frames and not connection.send(b"".join(frames)):
                connection.close()

    def _is_encoded_later(self, number: int, reply: ClientReply) -> bool:
        is_long = isinstance(reply, AdminReply) and _listed_shards(reply) > LISTED_SHARDS_MAX
        return is_long and self.encode_later(number, reply)

    def send_encoded(self, number: int, frame: bytes) -> None:
        """Send a reply that ``encode_later`` took over, unless its client has disconnected meanwhile."""
        connection = self.connections.get(number)
        if connection is not None and not connection.send(frame):
            connection.close()

    def close(self, number: int) -> None:
        connection = self.connections.get(number)
        if connection is not None:
            connection.close()


class Turns:
    """Runs the turns of ``host`` on the events in ``arrivals``.

    ``commits`` receives each turn's log batch. ``execute`` handles all output other than messages, replies and the log
    batch. ``execute_levels`` handles the feature level output, before anything else of that turn is sent.
    """

    def __init__(
        self,
        host: Host,
        network: Network,
        arrivals: Arrivals,
        turn_events_max: int,
        commits: LogCommits,
        execute: Callable[[Turn], None],
        execute_levels: Callable[[LevelTurn], None],
    ) -> None:
        self._host = host
        self._network = network
        self._arrivals = arrivals
        self._turn_events_max = turn_events_max
        self._commits = commits
        self._execute = execute
        self._execute_levels = execute_levels
        self._awake_us = now_us() - arrivals.idle_us
        """The clock at the end of the last turn, minus all idle time until then."""

    def run_while_busy(self) -> None:
        """Take turns without yielding, until other tasks are due to run."""
        arrivals = self._arrivals
        while arrivals.poll_if_busy() or arrivals.wait_if_busy(self.next_deadline_us):
            self.take()

    @property
    def next_deadline_us(self) -> int:
        """The latest time at which the next turn must be taken."""
        return min(self._host.next_deadline_us, self._commits.due_us)

    def take(self) -> None:
        """Feed the queued events to the host, then begin a turn and execute it."""
        host, began_us = self._host, now_us()
        self._commits.poll_writer()
        pending_before = host.pending.count
        durable: list[tuple[HostId, tuple[PeerMessage, ...]]] = []
        for event in self._arrivals.take(self._turn_events_max):
            if isinstance(event, LogCommitted):
                for number in event.numbers:
                    durable += host.finish_turn(number, now_us()).messages
            else:
                host.step(event)
        has_admitted = host.pending.count > pending_before
        self.begin(durable)
        if has_admitted and host.pending.count >= GATHER_PENDING_MIN:
            self._arrivals.gather()
        ended_us = now_us()
        host.outbox.counters.turn_ended(ended_us - began_us)
        # Reading and decoding requests happens between turns, and is part of their cost.
        awake_us = ended_us - self._arrivals.idle_us
        host.pending.overload.turn_ended(awake_us - self._awake_us, ended_us)
        self._awake_us = awake_us

    def begin(self, durable: list[tuple[HostId, tuple[PeerMessage, ...]]]) -> None:
        """Begin a turn and execute its output.

        ``durable`` holds the messages that finished log commits have released. They are sent in this turn's frames,
        because a separate frame would cost more than the short delay.
        """
        turn = self._host.begin_turn(now_us())
        if turn.levels is not None:
            self._execute_levels(turn.levels)
        if durable:
            self._network.send((*durable, *turn.messages))
        elif turn.messages:
            self._network.send(turn.messages)
        if turn.link_messages:
            # Send to learners before replying, because a client may read its write from a learner next.
            self._network.send_links(turn.link_messages)
        if turn.log_batch is not None:
            self._commits.commit(turn.number, turn.log_batch)
        elif self._commits.due_us != NEVER_US:
            self._commits.advance()
        if turn.replies:
            self._network.reply(turn.replies)
        if _has_more(turn):
            self._execute(turn)
        if self._host.tree.feed.has_step or self._host.polls.has_step:
            self._take_steps()

    def _take_steps(self) -> None:
        """Send learners and watchers more for a time slice. Only here can a clock include encoding and sending."""
        feed, polls, end_us = self._host.tree.feed, self._host.polls, now_us() + TIME_SLICE_US
        while (feed.has_step or polls.has_step) and now_us() < end_us:
            self._network.send_links(feed.take_step())
            self._network.reply(polls.take_step(now_us()))


def _has_more(turn: Turn) -> bool:
    """Returns whether the turn has any of the less frequent output that ``Driver`` executes."""
    if turn.state_batch is not None or turn.shard_map is not None or turn.addresses is not None:
        return True
    return bool(turn.snapshots or turn.replicas or turn.closes or turn.log_events or turn.dials or turn.fences)
