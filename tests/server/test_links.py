"""Links between voter hosts: what comes back on them, who waits for it, and when they are made anew."""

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
    Event,
    PeerConnected,
    PeerDisconnected,
    PeerFrameReceived,
    PeerIsReceiving,
    PeerIsSending,
)
from shardraft.host.host import Host
from shardraft.host.silence import Silence
from shardraft.learner.feed import Feed
from shardraft.learner.messages import ChildHello, FeedAck, FeedHeartbeat
from shardraft.raft.messages import TimeoutNow
from shardraft.server.connections import Connections
from shardraft.server.inbox import Inbox
from shardraft.server.intake import PeerIntake
from shardraft.server.joining import AddressChecks
from shardraft.server.links import ParentLink, PeerLink, Surroundings
from shardraft.server.peer_book import PeerBook
from shardraft.server.telemetry import Telemetry
from shardraft.server.turns import Network
from shardraft.types import Endpoint, HostId, Identity
from shardraft.wire.hello import Hello, HelloRefused, HelloReply, Role, encode_hello_reply
from shardraft.wire.peer import (
    SIGN_OF_LIFE,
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
LOOKS = HostConfig().transport.unanswered_ms_max // 1000
NO_CHECKS = cast(AddressChecks, None)


class NobodyIsWrong:
    """In place of ``Connections``: every host is the one that was expected."""

    def judge(self, reply: HelloReply, expected: HostId) -> None:
        assert reply.host == expected

    def judge_parent(self, reply: HelloReply) -> None:
        """Every parent is of this cluster."""

    def introduce(self, hello: Hello, peer: HostId) -> Hello:
        return hello

    def tell_level(self, *_: object) -> None:
        """Nobody here asks."""

    def next_number(self) -> int:
        return 5


@attrs.define
class Linked:
    """A link of this host to a peer, which is played by the test."""

    link: PeerLink
    network: Network
    inbox: Inbox
    listener: trio.SocketListener
    feature_level: int = 1

    async def accepted(self) -> trio.SocketStream:
        """The peer's side of the next connection, once it is in use."""
        theirs = await self.listener.accept()
        await theirs.receive_some()
        await theirs.send_all(encode_hello_reply(HelloReply(host=PEER, feature_level=self.feature_level)))
        while PEER not in self.network.peers:
            await trio.lowlevel.checkpoint()
        return theirs

    def speak_and_look(self, times: int) -> None:
        for _ in range(times):
            self.network.send(((PEER, MESSAGES),))
            self.link.look()


def surroundings_with(inbox: Inbox, network: Network) -> Surroundings:
    return Surroundings(
        connections=cast(Connections, NobodyIsWrong()),
        inbox=inbox,
        network=network,
        greeting=lambda: Hello(role=Role.PEER, host=1),
        config=HostConfig(),
        random=Random(7),
        telemetry=Telemetry(1),
    )


@pytest.fixture
async def linked() -> AsyncIterator[Linked]:
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    inbox, network, port = Inbox(100), Network(), listener.socket.getsockname()[1]
    surroundings = surroundings_with(inbox, network)
    link = PeerLink(PEER, Endpoint("127.0.0.1", port), surroundings, lambda _: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        with trio.fail_after(20):
            yield Linked(link, network, inbox, listener)
        nursery.cancel_scope.cancel()
    inbox.close()
    await listener.aclose()


async def test_a_link_on_which_nothing_comes_back_is_made_anew(linked: Linked) -> None:
    swallowed = await linked.accepted()
    linked.speak_and_look(LOOKS + 1)  # The first finds the answer to the hello.
    renewed = await linked.accepted()
    linked.speak_and_look(1)
    assert decode_peer_frame(bytes(await renewed.receive_some())) == MESSAGES
    await swallowed.aclose()
    await renewed.aclose()


async def test_a_lasting_refusal_is_remembered_until_a_connection_succeeds(linked: Linked) -> None:
    refusals = linked.link._surroundings.refusals
    async with await linked.listener.accept() as theirs:
        await theirs.receive_some()
        await theirs.send_all(encode_hello_reply(HelloReply(error=HelloRefused(ErrorCode.PERMISSION_DENIED, "no"))))
        while not refusals:
            await trio.lowlevel.checkpoint()
    async with await linked.accepted():
        assert not refusals


async def test_a_link_whose_peer_answers_is_kept(linked: Linked) -> None:
    theirs = await linked.accepted()
    connection = linked.network.peers[PEER]
    for _ in range(3):
        linked.speak_and_look(LOOKS - 1)
        await theirs.send_all(SIGN_OF_LIFE)
    assert linked.network.peers[PEER] is connection
    await theirs.aclose()


async def test_a_peer_that_knows_no_answers_owes_none(linked: Linked) -> None:
    linked.feature_level = 0
    theirs = await linked.accepted()
    connection = linked.network.peers[PEER]
    linked.speak_and_look(10 * LOOKS)
    await trio.testing.wait_all_tasks_blocked()
    assert linked.network.peers[PEER] is connection
    await theirs.aclose()


async def test_an_answer_wakes_nobody_and_the_end_does(linked: Linked) -> None:
    theirs = await linked.accepted()
    await theirs.send_all(SIGN_OF_LIFE)
    with trio.move_on_after(0.05) as slept:
        await trio.lowlevel.wait_readable(linked.inbox.arrivals.poller.fileno())
    assert slept.cancelled_caught
    await theirs.aclose()
    while PEER in linked.network.peers:
        await trio.lowlevel.wait_readable(linked.inbox.arrivals.poller.fileno())
        linked.inbox.arrivals.read_now()
        await trio.testing.wait_all_tasks_blocked()


async def test_a_peer_that_says_more_than_that_it_is_there_is_left(linked: Linked) -> None:
    theirs = await linked.accepted()
    await theirs.send_all(encode_peer_frame(MESSAGES))
    while PEER in linked.network.peers:
        linked.link.look()
        await trio.lowlevel.checkpoint()
    await theirs.aclose()


HEARTBEAT = encode_link_frame((FeedHeartbeat(()),))
ACKNOWLEDGEMENT = encode_link_frame((FeedAck(7, 9),))


@pytest.mark.parametrize(
    ("heard", "hears"),
    [([HEARTBEAT], False), ([HEARTBEAT, SIGN_OF_LIFE], True), (None, True)],
    ids=["heartbeats alone", "answers", "part of a long frame"],
)
async def test_a_parent_that_is_heard_and_does_not_hear_is_left(heard: list[bytes] | None, hears: bool) -> None:
    inbox = Inbox(100)
    link = ParentLink("parent:1", surroundings_with(inbox, Network()))
    ours, theirs = trio.testing.memory_stream_pair()
    connection = connection_over(ours)
    link.connected(connection, HelloReply(host=PEER))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run_writer)
        connection.send(ACKNOWLEDGEMENT)
        for _ in range(LOOKS):
            await trio.testing.wait_all_tasks_blocked()
            assert not connection.closing
            if heard is None:
                link.heard()
            else:
                link.received(heard)
            link.look()
        assert connection.closing is not hears
        connection.close()
    asked = b"" if hears else SIGN_OF_LIFE * (LOOKS - 1)
    assert bytes(await theirs.receive_some()) == ACKNOWLEDGEMENT + asked, "it has nothing else to say"
    inbox.close()


class NobodyIsKnown:
    """In place of a ``Host``, of which connections of voter hosts ask only this."""

    config = HostConfig()
    fencing = SimpleNamespace()

    class places:
        @staticmethod
        def lacks(host: HostId) -> bool:
            return False


async def test_only_hosts_that_know_answers_get_them_and_a_new_connection_ends_the_former() -> None:
    inbox = Inbox(100)
    identity = Identity(b"c" * 16, 1, 1, 1)
    connections = Connections(
        cast(Host, NobodyIsKnown()), identity, cast(PeerBook, None), inbox, Network(), NO_CHECKS, member(1)
    )
    async with trio.open_nursery() as nursery:

        async def speak_as(feature_level: int) -> trio.abc.HalfCloseableStream:
            ours, theirs = trio.testing.memory_stream_pair()
            hello = Hello(role=Role.PEER, host=PEER, feature_level=feature_level)
            nursery.start_soon(connection_over(ours).run, partial(connections.serve, hello=hello))
            await theirs.send_all(encode_peer_frame(MESSAGES))
            await trio.testing.wait_all_tasks_blocked()
            return theirs

        old, new = await speak_as(0), await speak_as(1)
        assert bytes(await new.receive_some()) == SIGN_OF_LIFE
        assert await read_to_end(old) == b""
        await old.aclose()
        await new.aclose()
    events = [type(event) for event in inbox.arrivals.take(100)]
    assert events == [PeerConnected, PeerFrameReceived, PeerConnected, PeerFrameReceived, PeerDisconnected]
    inbox.close()


async def test_a_learner_without_room_is_refused_with_the_reason_before_it_is_let_in(tmp_path: Path) -> None:
    inbox, feed = Inbox(100), Feed(1, Limits(children_max=1), heartbeat_ms=50)
    feed.greet(1, ChildHello(50, "fifty:1", ()))

    class Full:
        class places:
            @staticmethod
            def knows(host: HostId) -> bool:
                return False

            @staticmethod
            def welcomes(host: HostId, endpoint: str) -> bool:
                return False

        tree = SimpleNamespace(feed=feed)
        levels = SimpleNamespace(in_use=0)
        fencing = SimpleNamespace()
        tier = 0

    identity = Identity(b"c" * 16, 1, 1, 1)
    connections = Connections(cast(Host, Full()), identity, PeerBook(tmp_path), inbox, Network(), NO_CHECKS, member(1))
    assert connections.admit(Hello(role=Role.LEARNER, host=50)).host == 1
    with pytest.raises(ProtocolError, match="no capacity for learner 51"):
        connections.admit(Hello(role=Role.LEARNER, host=51, feature_level=0))
    inbox.close()


async def test_who_receives_much_answers_once() -> None:
    answers: list[int] = []
    events: list[Event] = []
    intake = PeerIntake(events.append, PEER, 60_000, lambda: answers.append(1))
    for _ in range(5):
        intake.take([encode_peer_frame(MESSAGES)])
        intake.hear()
    assert answers == [1]
    assert [event.messages for event in events if isinstance(event, PeerFrameReceived)] == [MESSAGES] * 5
    assert len(events) == 5, "a frame that arrives quickly is told of once it is whole"


async def test_part_of_a_frame_is_answered_and_told_of() -> None:
    answers: list[int] = []
    events: list[Event] = []
    PeerIntake(events.append, PEER, 1, lambda: answers.append(1)).hear()
    assert answers == [1]
    assert [type(event) for event in events] == [PeerIsSending]


async def test_a_frame_without_messages_says_that_its_sender_receives() -> None:
    events: list[Event] = []
    PeerIntake(events.append, PEER, 1, lambda: None).take([SIGN_OF_LIFE])
    assert [type(event) for event in events] == [PeerIsReceiving]


async def test_who_has_nothing_to_say_can_say_so() -> None:
    sent: list[bytes] = []

    class Sink:
        def send(self, data: bytes) -> bool:
            sent.append(data)
            return True

    network = Network()
    network.peers[PEER] = Sink()
    network.send(((PEER, ()),))
    network.send(((PEER, MESSAGES), (PEER, ())))
    assert sent == [SIGN_OF_LIFE, encode_peer_frame(MESSAGES)]


async def test_a_sign_of_life_is_a_frame_without_messages() -> None:
    assert decode_peer_frame(SIGN_OF_LIFE) == decode_link_frame(SIGN_OF_LIFE) == ()


async def test_answers_come_more_often_than_they_are_waited_for() -> None:
    silence = Silence(HostConfig().transport.unanswered_ms_max)
    assert not any(silence.is_too_long(look, look // 2) for look in range(1, 20))
