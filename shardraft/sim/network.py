"""The simulated network: reachability, latency, bandwidth and message loss.

Hosts, learners and clients are numbered *nodes*. Each direction between two nodes is configured separately, so a link
can be cut one way. There are two kinds of traffic:

*Frames* between voter hosts may be lost, duplicated and reordered, because a real link drops frames when its outbox is
full, and a new connection may overtake an old one.

*Streams* connect a client to a host, or a learner to its parent. They are ordered and have no gaps: once a message is
lost, no later message arrives. Each end is then notified of the break, after its own delay. The exception is a
*swallowed* stream, which keeps accepting messages and silently discards them, without notifying either end.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias

import attrs

from shardraft.raft.entry import Entry
from shardraft.requests import OrderedScanReply, ReadReply, ReadRequest, ScanReply, WriteRequest
from shardraft.sim.clock import Agenda

Node: TypeAlias = int
Direction: TypeAlias = tuple[Node, Node]
"""(source, target)"""

REGION_ROUND_TRIPS_US: Final = (80_000, 180_000, 300_000)
"""The round trip between two regions whose numbers differ by one, by two, and by three or more."""

_STREAM_PART_US = 20_000
"""The interval at which a receiver is notified that a message is still arriving, on a stream whose bandwidth is limited
by ``Network.bandwidths``.
"""
_BREAK_NOTICED_US = (20_000, 1_500_000)
"""The delay before an end of a broken stream detects the break, by a keepalive or a late reset."""
_FORGOTTEN_US: Final = 60_000_000
"""The delay before one end of a stream detects that the other end has closed it, if a fault silently discards
everything that the closing end sends.
"""

_PART_US: Final = 50_000
"""The interval at which a receiver is notified that a message is still arriving, on a link whose bandwidth is limited
by ``NarrowLinks``.
"""
_HEADER_BYTES: Final = 40

_Direction: TypeAlias = tuple[int, int]

_OVERHEAD_BYTES: Final = 64
"""The approximate size of a client request or reply, without its payload."""


@attrs.define(slots=True)
class LinkQuality:
    """The behavior of one direction of a link. Times are in microseconds, and probabilities range from 0 to 1."""

    delay_us: int = 150
    jitter_us: int = 250
    loss: float = 0.0
    doubling: float = 0.0
    late: float = 0.0
    """The probability that a frame is delayed by up to ``late_us`` more. This is the main cause of reordering."""
    late_us: int = 20_000
    bytes_per_second: int = attrs.field(default=0, repr=False)
    """The bandwidth limit, or 0 for none. It applies only to individual directions (``Network.special``), and not to
    the network's default quality.

    The fault that sets a limit records it in the trace.
    """


def bad_quality(random: Random) -> LinkQuality:
    """Return a random link quality with some combination of loss, duplication, delay and reordering."""
    return LinkQuality(
        delay_us=random.choice((150, 2_000, 20_000)),
        jitter_us=random.choice((250, 5_000, 40_000)),
        loss=random.choice((0.0, 0.02, 0.2)),
        doubling=random.choice((0.0, 0.05, 0.3)),
        late=random.choice((0.0, 0.05, 0.3)),
        late_us=random.choice((20_000, 200_000, 1_500_000)),
    )


def both_ways(some: Iterable[Node], others: Iterable[Node]) -> list[Direction]:
    """Return both directions between each node of ``some`` and each node of ``others``."""
    return [direction for one in some for other in others for direction in ((one, other), (other, one))]


def show_directions(directions: Iterable[Direction]) -> str:
    """Format directions for the trace."""
    return " ".join(f"{source}>{target}" for source, target in directions)


class Network:
    """The links between all nodes."""

    def __init__(self, agenda: Agenda, random: Random) -> None:
        self.quality = LinkQuality()
        """The quality of every direction that has no entry in ``special``."""
        self.special: dict[Direction, LinkQuality] = {}
        self.regions: dict[Node, int] = {}
        """The region of each node; 0 if it has no entry. Distance adds to a link's delay, and is not healed."""
        self.cut: set[Direction] = set()
        """Directions in which nothing arrives. Used only for membership tests, so its order does not matter."""
        self.bandwidths: dict[Node, int] = {}
        """For nodes with a slow connection: the bytes per second of each of the node's streams, in each direction."""
        self.frames_sent = 0
        self.frames_lost = 0
        self.frames_doubled = 0
        self.frames_late = 0
        self._agenda = agenda
        self._random = random
        self._streams: dict[Stream, None] = {}
        self.narrow = NarrowLinks(agenda, self._rate_of)

    def reaches(self, source: Node, target: Node) -> bool:
        """Whether what ``source`` sends can arrive at ``target``."""
        return (source, target) not in self.cut

    def reaches_both_ways(self, one: Node, other: Node) -> bool:
        """Returns whether neither direction between the two nodes is cut, so that they can be connected."""
        return (one, other) not in self.cut and (other, one) not in self.cut

    def send_frame(self, source: Node, target: Node, deliver: Callable[..., None], *arguments: Any) -> None:
        """Call ``deliver(*arguments)`` after a network delay: twice if the frame is duplicated, never if it is lost."""
        self.frames_sent += 1
        direction = source, target
        quality = self.special.get(direction, self.quality)
        random = self._random.random
        if direction in self.cut or (quality.loss and random() < quality.loss):
            self.frames_lost += 1
            return
        delay_us = quality.delay_us + int(random() * quality.jitter_us) + self._distance_us(source, target)
        if quality.late and random() < quality.late:
            self.frames_late += 1
            delay_us += int(random() * quality.late_us)
        self._agenda.after(delay_us, self._arrive, direction, deliver, arguments)
        if quality.doubling and random() < quality.doubling:
            self.frames_doubled += 1
            delay_us += int(random() * quality.late_us)
            self._agenda.after(delay_us, self._arrive, direction, deliver, arguments)

    def _arrive(self, direction: Direction, deliver: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if direction in self.cut:
            self.frames_lost += 1  # The frame was in flight when the link was cut.
        else:
            deliver(*arguments)

    def _rate_of(self, direction: Direction) -> int:
        return self.special[direction].bytes_per_second if direction in self.special else 0

    def delay_us(self, direction: Direction) -> int:
        """Return a random latency for one message in ``direction``."""
        quality = self.special.get(direction, self.quality)
        return quality.delay_us + int(self._random.random() * quality.jitter_us) + self._distance_us(*direction)

    def _distance_us(self, source: Node, target: Node) -> int:
        apart = abs(self.regions.get(source, 0) - self.regions.get(target, 0)) if self.regions else 0
        return REGION_ROUND_TRIPS_US[min(apart, len(REGION_ROUND_TRIPS_US)) - 1] // 2 if apart else 0

    def detection_us(self) -> int:
        """Return a random delay after which a node detects a silently broken connection."""
        return self._random.randrange(*_BREAK_NOTICED_US)

    # Streams.

    def open_stream(self, opener: StreamEnd, acceptor: StreamEnd) -> Stream:
        """Open a stream. The two ends must be able to reach each other."""
        stream = Stream(self, self._agenda, opener, acceptor)
        self._streams[stream] = None
        return stream

    def forget(self, stream: Stream) -> None:
        """Remove a stream whose ends are both closed."""
        self._streams.pop(stream, None)

    def node_died(self, node: Node) -> None:
        """Close the streams of a process that has died. Their other ends are notified."""
        for stream in tuple(self._streams):
            for end in (0, 1):
                if stream.ends[end].node == node:
                    stream.die(end)

    def swallow_streams(self, directions: Iterable[Direction]) -> int:
        """Silently discard all further messages in ``directions`` on the streams that are open. New streams still work.

        Returns the number of open streams that discard messages, including those that already did before this call.
        """
        swallowed, hit = set(directions), 0
        for stream in self._streams:
            hit += stream.swallow(swallowed)
        return hit

    def links_changed(self) -> None:
        """Break the streams that cross a cut link. Call this after adding to ``cut``."""
        for stream in tuple(self._streams):
            stream.break_if_cut()


@attrs.frozen(slots=True, eq=False)
class StreamEnd:
    """One end of a stream: its node and its callbacks."""

    node: Node
    received: Callable[[Any], None]
    """Called with each message that arrives."""
    closed: Callable[[], None]
    """Called when this end detects that the stream is broken, or that the other end has closed it."""
    part_received: Callable[[], None] | None = None
    """Called repeatedly while a long message is arriving."""


class Stream:
    """An ordered connection between end 0, which opened it, and end 1. A closed end receives nothing more."""

    __slots__ = (
        "_agenda",
        "_arrives_us",
        "_broken",
        "_directions",
        "_free_us",
        "_network",
        "_open",
        "_severed",
        "_swallowed",
        "ends",
        "swallowed_counts",
    )

    def __init__(self, network: Network, agenda: Agenda, opener: StreamEnd, acceptor: StreamEnd) -> None:
        self.ends = (opener, acceptor)
        self._directions = ((opener.node, acceptor.node), (acceptor.node, opener.node))
        """For each end, the direction in which that end sends."""
        self._network = network
        self._agenda = agenda
        self._open = [True, True]
        self._severed = [False, False]
        """For each end, whether all further messages from that end are lost."""
        self._broken = False
        self._swallowed = [False, False]
        """For each end, whether its messages are silently discarded.

        ``_severed`` is then set too. If such an end closes the stream, the other end detects that only after
        ``_FORGOTTEN_US``.
        """
        self.swallowed_counts = [0, 0]
        """For each end, the number of its messages that were silently discarded."""
        self._arrives_us = [0, 0]
        """For each end, the arrival time of its last message. Later messages never arrive earlier."""
        self._free_us = [0, 0]
        """For each end, the world time at which its send queue becomes empty."""

    def send(self, end: int, message: object) -> int:
        """Send ``message`` from ``end`` to the other end, in order.

        Returns the world time at which the message leaves the send queue, or the current time if that is unknown.
        """
        direction, narrow = self._directions[end], self._network.narrow
        if not narrow.is_throttled(direction):
            return self._transmit(end, message)
        narrow.send(direction, message, partial(self._deliver_part, end), partial(self._transmit, end, message))
        return self._agenda.now_us

    def _deliver_part(self, end: int) -> None:
        """Notify the receiver that part of a message from ``end`` has arrived."""
        part_received = self.ends[1 - end].part_received
        if part_received is not None and self._open[1 - end] and not self._severed[end]:
            part_received()

    def _transmit(self, end: int, message: object) -> int:
        agenda = self._agenda
        if not self._open[end] or self._severed[end]:
            self.swallowed_counts[end] += self._swallowed[end]
            return agenda.now_us
        left_us = self._enqueue(end, message) if self._network.bandwidths else agenda.now_us
        arrives_us = left_us + self._network.delay_us(self._directions[end])
        if arrives_us < self._arrives_us[end]:
            arrives_us = self._arrives_us[end]
        self._arrives_us[end] = arrives_us
        agenda.at(arrives_us, self._deliver, end, message)
        return left_us

    def _enqueue(self, end: int, message: object) -> int:
        """Queue ``message`` under the stream's bandwidth limit.

        Returns the world time at which its last byte leaves.
        """
        now_us = self._agenda.now_us
        rates = [rate for node in self._directions[end] if (rate := self._network.bandwidths.get(node)) is not None]
        if not rates:
            return now_us
        begins_us = max(now_us, self._free_us[end])
        left_us = self._free_us[end] = begins_us + size_of(message) * 1_000_000 // min(rates)
        if self.ends[1 - end].part_received is not None:
            for part_us in range(begins_us + _STREAM_PART_US, left_us, _STREAM_PART_US):
                self._agenda.at(part_us, self._deliver_part, end)
        return left_us

    def _deliver(self, end: int, message: object) -> None:
        if self._severed[end] or not self._open[1 - end]:
            return
        if self._directions[end] in self._network.cut:
            self.break_if_cut()
        else:
            self.ends[1 - end].received(message)

    def close(self, end: int) -> None:
        """Close ``end``. The messages that it has sent still arrive, and then the other end is notified."""
        if not self._open[end]:
            return
        self._open[end] = False
        delay_us = self._network.delay_us(self._directions[end])
        if self._directions[end] in self._network.cut:
            delay_us = self._network.detection_us()
        if self._swallowed[end]:
            delay_us = _FORGOTTEN_US
        self._agenda.at(max(self._agenda.now_us + delay_us, self._arrives_us[end]), self._notify_closed, 1 - end)

    def die(self, end: int) -> None:
        """Close ``end`` because its process has died, as the kernel would."""
        self.close(end)

    def swallow(self, directions: set[Direction]) -> bool:
        """Silently discard all further messages in ``directions``.

        Returns whether this stream discards messages in either of its directions afterwards.
        """
        for end in (0, 1):
            if self._directions[end] in directions:
                self._severed[end] = self._swallowed[end] = True
        return any(self._swallowed)

    def break_if_cut(self) -> None:
        """Sever the directions that are cut. Each end detects the break after its own random delay."""
        severed = [direction in self._network.cut for direction in self._directions]
        for end in (0, 1):
            self._severed[end] = self._severed[end] or severed[end]
        if any(severed) and not self._broken:
            self._broken = True
            for end in (0, 1):
                self._agenda.after(self._network.detection_us(), self._notify_closed, end)

    def _notify_closed(self, end: int) -> None:
        if self._open[end]:
            self._open[end] = False
            self.ends[end].closed()
        if not any(self._open):
            self._network.forget(self)


def size_of(message: object) -> int:
    """Return the approximate size in bytes of a client request, or of the replies that a host sends together."""
    if isinstance(message, list | tuple):
        return sum([size_of(each) for each in message])
    size = _OVERHEAD_BYTES
    if isinstance(message, WriteRequest):
        size += len(message.payload)
    elif isinstance(message, ReadRequest):
        size += sum([len(key) for key in message.keys])
    elif isinstance(message, ReadReply | ScanReply | OrderedScanReply):
        size += sum([len(value) for value in message.values if value is not None])
    return size


def bytes_of(message: object) -> int:
    """Return the approximate size in bytes of a message or frame between hosts."""
    if isinstance(message, tuple):
        return _HEADER_BYTES + sum([bytes_of(each) for each in message])
    entries: tuple[Entry, ...] = getattr(message, "entries", ())
    data: bytes = getattr(message, "data", b"")
    return _HEADER_BYTES + len(data) + sum([len(entry.encoded) for entry in entries])


@attrs.frozen(slots=True, eq=False)
class _QueuedMessage:
    size_bytes: int
    on_part: Callable[[], None]
    on_sent: Callable[[], object]


class NarrowLinks:
    """The send queues of directions with limited bandwidth.

    ``rate_of`` returns a direction's bytes per second, or 0 if it has no limit.
    """

    def __init__(self, agenda: Agenda, rate_of: Callable[[_Direction], int]) -> None:
        self._agenda = agenda
        self._rate_of = rate_of
        self._waiting: dict[_Direction, deque[_QueuedMessage]] = {}
        """The queued messages of each direction. The first one is being transmitted."""
        self.busy_until_us = 0
        """When the transmissions that have begun end. Each keeps its rate, even if the limit is lifted meanwhile."""

    def is_throttled(self, direction: _Direction) -> bool:
        """Returns whether a message in ``direction`` must be queued, because of a limit or of earlier messages."""
        return direction in self._waiting or self._rate_of(direction) > 0

    def send(
        self, direction: _Direction, message: object, on_part: Callable[[], None], on_sent: Callable[[], object]
    ) -> None:
        """Queue ``message``. Calls ``on_part`` periodically during its transmission, and ``on_sent`` at the end."""
        waiting = self._waiting.setdefault(direction, deque())
        waiting.append(_QueuedMessage(bytes_of(message), on_part, on_sent))
        if len(waiting) == 1:
            self._begin(direction)

    def _begin(self, direction: _Direction) -> None:
        """Start transmitting the first queued message, at the direction's current rate."""
        parcel, rate = self._waiting[direction][0], self._rate_of(direction)
        takes_us = parcel.size_bytes * 1_000_000 // rate if rate else 0
        for part_us in range(_PART_US, takes_us, _PART_US):
            self._agenda.after(part_us, parcel.on_part)
        self.busy_until_us = max(self.busy_until_us, self._agenda.now_us + takes_us)
        self._agenda.after(takes_us, self._end, direction)

    def _end(self, direction: _Direction) -> None:
        waiting = self._waiting[direction]
        waiting.popleft().on_sent()
        if waiting:
            self._begin(direction)
        else:
            del self._waiting[direction]
