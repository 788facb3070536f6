"""Links to peers and parents: keepalives, detecting an unresponsive peer, and reconnecting."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import cast

import attrs
import pytest
import trio

from shardraft.config import HostConfig, Limits
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.host.events import (
    ConnectionClosed,
    Event,
    PeerConnected,
    PeerDisconnected,
    PeerFrameReceived,
    PeerIsReceiving,
    PeerIsSending,
    RequestReceived,
)
from shardraft.host.host import Host
from shardraft.host.outbox import Outbox
from shardraft.host.silence import Silence
from shardraft.learner.conflicts import IdConflicts
from shardraft.learner.feed import Feed
from shardraft.learner.messages import ChildHello, FeedAck, FeedHeartbeat
from shardraft.raft.messages import TimeoutNow
from shardraft.requests import StatusRequest
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import Network
from shardraft.server.network.connections import Connections
from shardraft.server.network.intake import PeerIntake
from shardraft.server.network.joining import AddressChecks
from shardraft.server.network.links import LinkContext, ParentLink, PeerLink
from shardraft.server.network.peer_book import PeerBook
from shardraft.server.telemetry import Telemetry
from shardraft.types import Endpoint, HostId, Identity
from shardraft.wire.client import encode_request
from shardraft.wire.hello import Hello, HelloRefused, HelloReply, Role, decode_hello, encode_hello_reply
from shardraft.wire.peer import (
    KEEPALIVE_FRAME,
    decode_link_frame,
    decode_peer_frame,
    encode_link_frame,
    encode_peer_frame,
)
from tests.host.guards import member
from tests.transport.streams import connection_over, read_to_end

pytestmark = pytest.mark.trio

PEER: HostId = 2
MESSAGES = (TimeoutNow(7, 1, 1, 2),)
POLLS = HostConfig().transport.unanswered_ms_max // 1000
NO_CHECKS = cast(AddressChecks, None)


class AcceptingConnections:
    """A stub for ``Connections`` that accepts every peer and parent."""

    def check_peer(self, reply: HelloReply, expected: HostId) -> None:
        if reply.host != expected:
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, "another host answered")

    def check_parent(self, reply: HelloReply) -> None:
        """Accept every parent."""

    def introduce(self, hello: Hello, peer: HostId) -> Hello:
        return hello

    def send_level(self, *_: object) -> None:
        """Send nothing, because these tests do not use feature level notices."""

    def next_number(self) -> int:
        return 5


@attrs.define
class Linked:
    """A link from this host to a peer that the test simulates."""

    link: PeerLink
    network: Network
    inbox: Inbox
    listener: trio.SocketListener

    async def accepted(self) -> trio.SocketStream:
        """Accept the next connection, complete its handshake, and return the peer's side."""
        theirs = await self.listener.accept()
        await theirs.receive_some()
        await theirs.send_all(encode_hello_reply(HelloReply(host=PEER)))
        while PEER not in self.network.peers:
            await trio.lowlevel.checkpoint()
        return theirs

    def send_and_poll(self, times: int) -> None:
        for _ in range(times):
            self.network.send(((PEER, MESSAGES),))
            self.link.poll()


def link_context(inbox: Inbox, network: Network) -> LinkContext:
    return LinkContext(
        connections=cast(Connections, AcceptingConnections()),
        inbox=inbox,
        network=network,
        make_hello=lambda: Hello(role=Role.PEER, host=1),
        config=HostConfig(),
        random=Random(7),
        telemetry=Telemetry(1),
    )


@pytest.fixture
async def linked() -> AsyncIterator[Linked]:
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    inbox, network, port = Inbox(100), Network(), listener.socket.getsockname()[1]
    context = link_context(inbox, network)
    link = PeerLink(PEER, Endpoint("127.0.0.1", port), context, lambda _: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        with trio.fail_after(20):
            yield Linked(link, network, inbox, listener)
        nursery.cancel_scope.cancel()
    inbox.close()
    await listener.aclose()


async def test_a_link_without_keepalives_reconnects(linked: Linked) -> None:
    swallowed = await linked.accepted()
    linked.send_and_poll(POLLS + 1)  # The first poll sees the hello reply as a response.
    renewed = await linked.accepted()
    linked.send_and_poll(1)
    assert decode_peer_frame(bytes(await renewed.receive_some())) == MESSAGES
    await swallowed.aclose()
    await renewed.aclose()


@pytest.mark.slow
async def test_a_lasting_refusal_is_remembered_until_a_connection_succeeds(linked: Linked) -> None:
    refusals = linked.link._link_context.refusals
    async with await linked.listener.accept() as theirs:
        await theirs.receive_some()
        await theirs.send_all(encode_hello_reply(HelloReply(error=HelloRefused(ErrorCode.PERMISSION_DENIED, "no"))))
        while not refusals:
            await trio.lowlevel.checkpoint()
    async with await linked.accepted():
        assert not refusals


async def test_an_address_that_another_host_has_taken_is_only_probed_until_the_peer_is_back(linked: Linked) -> None:
    probes = []
    for host in (3, 3, PEER, PEER):
        async with await linked.listener.accept() as theirs:
            probes.append(decode_hello(bytes(await theirs.receive_some())).is_probe)
            await theirs.send_all(encode_hello_reply(HelloReply(host=host)))
    assert probes == [False, True, True, False]


DENIAL = HelloReply(error=HelloRefused(ErrorCode.PERMISSION_DENIED, "no"))


@pytest.mark.parametrize(
    ("reply", "is_own_address", "is_running"),
    [(DENIAL, False, True), (HelloReply(host=3), False, False), (DENIAL, True, False)],
    ids=["the peer", "another host", "this host"],
)
async def test_only_an_answer_of_the_peer_shows_that_it_is_running(reply, is_own_address, is_running) -> None:
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    inbox, endpoint = Inbox(100), Endpoint(*listener.socket.getsockname())
    hello = Hello(role=Role.PEER, host=1, endpoint=str(endpoint) if is_own_address else "")
    context = attrs.evolve(link_context(inbox, Network()), make_hello=lambda: hello)
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(PeerLink(PEER, endpoint, context, lambda _: None)._dialer.run_once)
        async with await listener.accept() as theirs:
            await theirs.receive_some()
            await theirs.send_all(encode_hello_reply(reply))
    inbox.close()
    assert context.peer_statuses[PEER].is_running is is_running


async def test_a_link_stays_open_while_the_peer_sends_keepalives(linked: Linked) -> None:
    theirs = await linked.accepted()
    connection = linked.network.peers[PEER]
    for _ in range(3):
        linked.send_and_poll(POLLS - 1)
        await theirs.send_all(KEEPALIVE_FRAME)
    assert linked.network.peers[PEER] is connection
    await theirs.aclose()


@pytest.mark.linux
async def test_a_keepalive_does_not_wake_the_loop_but_a_close_does(linked: Linked) -> None:
    theirs = await linked.accepted()
    await theirs.send_all(KEEPALIVE_FRAME)
    with trio.move_on_after(0.05) as slept:
        await trio.lowlevel.wait_readable(linked.inbox.arrivals.poller.fileno())
    assert slept.cancelled_caught
    await theirs.aclose()
    while PEER in linked.network.peers:
        await trio.lowlevel.wait_readable(linked.inbox.arrivals.poller.fileno())
        linked.inbox.arrivals.read_now()
        await trio.testing.wait_all_tasks_blocked()


async def test_a_link_is_closed_if_the_peer_sends_anything_but_keepalives(linked: Linked) -> None:
    theirs = await linked.accepted()
    await theirs.send_all(encode_peer_frame(MESSAGES))
    while PEER in linked.network.peers:
        linked.link.poll()
        await trio.lowlevel.checkpoint()
    await theirs.aclose()


HEARTBEAT = encode_link_frame((FeedHeartbeat(()),))
ACKNOWLEDGEMENT = encode_link_frame((FeedAck(7, 9),))


@pytest.mark.parametrize(
    ("heard", "hears"),
    [([HEARTBEAT], False), ([HEARTBEAT, KEEPALIVE_FRAME], True), (None, True)],
    ids=["heartbeats alone", "answers", "part of a long frame"],
)
async def test_a_parent_link_is_closed_if_the_parent_sends_only_heartbeats(
    heard: list[bytes] | None, hears: bool
) -> None:
    inbox = Inbox(100)
    link = ParentLink("parent:1", link_context(inbox, Network()))
    ours, theirs = trio.testing.memory_stream_pair()
    connection = connection_over(ours)
    link.connected(connection, HelloReply(host=PEER))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run_writer)
        connection.send(ACKNOWLEDGEMENT)
        for _ in range(POLLS):
            await trio.testing.wait_all_tasks_blocked()
            assert not connection._flow.is_closing
            if heard is None:
                link.received_partial()
            else:
                link.received(heard)
            link.poll()
        assert connection._flow.is_closing is not hears
        connection.close()
    asked = b"" if hears else KEEPALIVE_FRAME * (POLLS - 1)
    assert bytes(await theirs.receive_some()) == ACKNOWLEDGEMENT + asked, "it has nothing else to say"
    inbox.close()


class StubHost:
    """A stub for ``Host``, with only the attributes that serving a peer's connection needs."""

    config = HostConfig()
    fencing = SimpleNamespace()
    tier = 0

    class addresses:
        @staticmethod
        def lacks_address(host: HostId) -> bool:
            return False


async def test_a_new_peer_connection_closes_the_previous_one() -> None:
    inbox = Inbox(100)
    identity = Identity(b"c" * 16, 1, 1, 1)
    book = cast(PeerBook, SimpleNamespace(incarnations=SimpleNamespace(is_fenced=lambda host: False)))
    connections = Connections(cast(Host, StubHost()), identity, book, inbox, Network(), NO_CHECKS, member(1))
    async with trio.open_nursery() as nursery:

        async def speak() -> trio.abc.HalfCloseableStream:
            ours, theirs = trio.testing.memory_stream_pair()
            hello = Hello(role=Role.PEER, host=PEER)
            nursery.start_soon(connection_over(ours).run, partial(connections.serve, hello=hello))
            await theirs.send_all(encode_peer_frame(MESSAGES))
            await trio.testing.wait_all_tasks_blocked()
            return theirs

        old, new = await speak(), await speak()
        assert bytes(await new.receive_some()) == KEEPALIVE_FRAME
        assert await read_to_end(old) == KEEPALIVE_FRAME
        await old.aclose()
        await new.aclose()
    events = [type(event) for event in inbox.arrivals.take(100)]
    assert events == [PeerConnected, PeerFrameReceived, PeerConnected, PeerFrameReceived, PeerDisconnected]
    inbox.close()


async def test_the_close_of_a_client_does_not_overtake_its_requests(tmp_path: Path) -> None:
    inbox, host, identity = Inbox(100), StubHost(), Identity(b"c" * 16, 1, 1, 1)
    host.outbox = Outbox()
    connections = Connections(cast(Host, host), identity, PeerBook(tmp_path), inbox, Network(), NO_CHECKS, member(1))
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.send_all(encode_request(StatusRequest(1)))
    await theirs.send_eof()
    await connection_over(ours).run(partial(connections.serve, hello=Hello(role=Role.CLIENT)))
    inbox.put(PeerIsSending(0, PEER))
    assert [type(event) for event in inbox.arrivals.take(100)] == [PeerIsSending, RequestReceived, ConnectionClosed]
    inbox.close()


async def test_a_learner_is_rejected_in_the_handshake_if_the_parent_has_no_capacity(tmp_path: Path) -> None:
    inbox, feed = Inbox(100), Feed(1, Limits(children_max=1, guests_max=1), heartbeat_ms=50)
    for number, child in enumerate((50, 52), 1):
        feed.handle_hello(number, ChildHello(child, f"learner-{child}:1", ()))

    class Full:
        class addresses:
            shard_map = None

            @staticmethod
            def knows(host: HostId) -> bool:
                return False

            @staticmethod
            def accepts_host(host: HostId, endpoint: str) -> bool:
                return False

        tree = SimpleNamespace(feed=feed, id_conflicts=IdConflicts(1, ""))
        levels = SimpleNamespace(in_use=0)
        fencing = SimpleNamespace()
        tier = 0

    identity = Identity(b"c" * 16, 1, 1, 1)
    connections = Connections(cast(Host, Full()), identity, PeerBook(tmp_path), inbox, Network(), NO_CHECKS, member(1))
    hello = Hello(role=Role.LEARNER, host=50, identity=member(50).present_to(1))
    assert connections.admit(hello).host == 1
    with pytest.raises(ProtocolError, match="no capacity for learner 51"):
        connections.admit(attrs.evolve(hello, host=51))
    with pytest.raises(ProtocolError, match="host 50 has presented no identity"):
        connections.admit(attrs.evolve(hello, identity=None))
    inbox.close()


async def test_a_burst_of_frames_triggers_only_one_keepalive() -> None:
    answers: list[int] = []
    events: list[Event] = []
    intake = PeerIntake(events.append, PEER, 60_000, lambda: answers.append(1))
    for _ in range(5):
        intake.take([encode_peer_frame(MESSAGES)])
        intake.take_partial()
    assert answers == [1]
    assert [event.messages for event in events if isinstance(event, PeerFrameReceived)] == [MESSAGES] * 5
    assert len(events) == 5, "a frame that arrives quickly is told of once it is whole"


async def test_a_partial_frame_triggers_a_keepalive_and_a_peer_is_sending_event() -> None:
    answers: list[int] = []
    events: list[Event] = []
    PeerIntake(events.append, PEER, 1, lambda: answers.append(1)).take_partial()
    assert answers == [1]
    assert [type(event) for event in events] == [PeerIsSending]


async def test_an_empty_frame_becomes_a_peer_is_receiving_event() -> None:
    events: list[Event] = []
    PeerIntake(events.append, PEER, 1, lambda: None).take([KEEPALIVE_FRAME])
    assert [type(event) for event in events] == [PeerIsReceiving]


async def test_an_empty_message_list_is_sent_as_a_keepalive() -> None:
    sent: list[bytes] = []

    class Sink:
        def send(self, data: bytes) -> bool:
            sent.append(data)
            return True

    network = Network()
    network.peers[PEER] = Sink()
    network.send(((PEER, ()),))
    network.send(((PEER, MESSAGES), (PEER, ())))
    assert sent == [KEEPALIVE_FRAME, encode_peer_frame(MESSAGES)]


async def test_a_keepalive_is_a_frame_without_messages() -> None:
    assert decode_peer_frame(KEEPALIVE_FRAME) == decode_link_frame(KEEPALIVE_FRAME) == ()


async def test_a_keepalive_at_every_second_poll_prevents_the_timeout() -> None:
    silence = Silence(HostConfig().transport.unanswered_ms_max)
    assert not any(silence.is_too_long(poll, poll // 2) for poll in range(1, 20))
