"""``serve_frames``: ``Readers`` schedules the socket reads, and EOF and errors surface in the connection's task."""

from __future__ import annotations

import gc
import os
import weakref
from collections.abc import AsyncIterator
from pathlib import Path

import attrs
import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from shardraft.errors import ProtocolError
from shardraft.server.loop.poller import Poller
from shardraft.transport.connection import Connection
from tests.transport.streams import FRAMES, UnlimitedReaders, connection_over

pytestmark = pytest.mark.trio


class Loop:
    """A ``Readers`` for real sockets. ``turn`` polls them as a host's main loop does before its turn."""

    def __init__(self) -> None:
        self.poller = Poller(lambda: True, lambda: True)
        self.add, self.remove = self.poller.add, self.poller.remove

    async def capacity(self) -> None:
        raise AssertionError("a socket is read when there is room")

    async def turn(self) -> None:
        with trio.fail_after(5):
            await trio.lowlevel.wait_readable(self.poller.fileno())
        self.poller.read()


@attrs.define
class Served:
    """A connection over a socket whose frames are being served."""

    loop: Loop
    connection: Connection
    theirs: trio.SocketStream
    taken: list[bytes]
    ended: list[BaseException | None]


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    it, scope = Served(Loop(), connection_over(ours), theirs, [], []), trio.CancelScope()

    def take(frames: list[bytes]) -> None:
        if FRAMES[3] in frames:
            scope.cancel()
        if FRAMES[4] in frames:
            raise ZeroDivisionError("a fault")
        it.taken += frames

    async def serve() -> None:
        try:
            with scope:
                await it.connection.serve_frames(take, it.loop)
        except BaseException as error:
            it.ended.append(error)
            if not isinstance(error, Exception):
                raise
        else:
            it.ended.append(None)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        await wait_all_tasks_blocked()
        yield it
        nursery.cancel_scope.cancel()
    it.loop.poller.close()
    await ours.aclose()
    await theirs.aclose()


async def test_frames_are_delivered_only_when_the_poller_reads(served: Served) -> None:
    await served.theirs.send_all(b"".join(FRAMES[:2]))
    await wait_all_tasks_blocked()
    assert served.taken == []
    await served.loop.turn()
    assert served.taken == FRAMES[:2]


async def test_a_fragmented_frame_is_delivered_once_it_is_complete(served: Served) -> None:
    for index in range(len(FRAMES[0])):
        assert served.taken == []
        await served.theirs.send_all(FRAMES[0][index : index + 1])
        await served.loop.turn()
        assert (served.connection.incomplete_since is None) is (index == len(FRAMES[0]) - 1)
    assert served.taken == [FRAMES[0]]


async def test_serve_frames_returns_when_the_peer_closes(served: Served) -> None:
    await served.theirs.send_all(FRAMES[0])
    await served.theirs.aclose()
    while not served.ended:
        await served.loop.turn()
        await wait_all_tasks_blocked()
    assert (served.taken, served.ended) == ([FRAMES[0]], [None])


async def test_invalid_framing_is_raised_in_the_connections_task(served: Served) -> None:
    await served.theirs.send_all(b"\xff" * 64)
    await served.loop.turn()
    await wait_all_tasks_blocked()
    assert isinstance(served.ended[0], ProtocolError)


async def test_an_error_in_the_callback_is_raised_in_the_connections_task(served: Served) -> None:
    await served.theirs.send_all(FRAMES[4])
    await served.loop.turn()
    await wait_all_tasks_blocked()
    assert isinstance(served.ended[0], ZeroDivisionError)


async def test_the_callback_may_cancel_the_connection_and_then_raise(served: Served) -> None:
    """The exception must not reach the main loop, where it would stop the process."""
    await served.theirs.send_all(FRAMES[3] + FRAMES[4])
    await served.loop.turn()
    await wait_all_tasks_blocked()
    assert (served.taken, served.ended) == ([], [None])


async def test_nothing_is_read_after_an_error(served: Served) -> None:
    await served.theirs.send_all(FRAMES[4])
    await served.loop.turn()
    await served.theirs.send_all(FRAMES[0])
    served.loop.poller.wake()
    await served.loop.turn()
    await wait_all_tasks_blocked()
    assert (served.taken, len(served.ended)) == ([], 1)


async def test_nothing_is_read_after_cancellation() -> None:
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    loop, taken = Loop(), list[bytes]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection_over(ours).serve_frames, taken.extend, loop)
        await wait_all_tasks_blocked()
        await theirs.send_all(FRAMES[0])
        nursery.cancel_scope.cancel()
        loop.poller.read()
    loop.poller.read()
    assert taken == []
    await ours.aclose()
    await theirs.aclose()
    loop.poller.close()


class Taker:
    """A frame callback whose lifetime a test can observe through a weak reference."""

    def __call__(self, frames: list[bytes]) -> None:
        raise AssertionError("no frame is ever whole")


@pytest.mark.parametrize("is_theirs", [True, False])
async def test_a_closed_connection_is_freed_without_the_garbage_collector(is_theirs: bool) -> None:
    """A partial frame may be large, and a host collects garbage rarely (``server.loop.collector``)."""
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    loop, taker = Loop(), Taker()
    gone = weakref.ref(taker)
    gc.disable()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection_over(ours).serve_frames, taker, loop)
            del taker
            await wait_all_tasks_blocked()
            await theirs.send_all(FRAMES[0][:20])
            await loop.turn()
            assert gone() is not None
            if is_theirs:
                await theirs.aclose()
                await loop.turn()
            else:
                nursery.cancel_scope.cancel()
        assert gone() is None
    finally:
        gc.enable()
    await ours.aclose()
    await theirs.aclose()
    loop.poller.close()


async def test_nothing_is_written_to_a_reused_descriptor_after_a_close(tmp_path: Path) -> None:
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    connection, number = connection_over(ours), ours.socket.fileno()
    assert connection.send(FRAMES[0])
    await connection.aclose()
    fd = os.open(tmp_path / "file", os.O_CREAT | os.O_RDWR)
    if fd != number:
        os.dup2(fd, number)
        os.close(fd)
    assert not connection.send(FRAMES[1])
    assert os.fstat(number).st_size == 0
    os.close(number)
    await theirs.aclose()


async def test_frames_that_came_with_the_hello_are_taken_first() -> None:
    ours, theirs = memory_stream_pair()
    connection, taken = connection_over(ours), list[bytes]()
    connection.unread(FRAMES[:2])
    await theirs.send_all(FRAMES[2])
    await theirs.send_eof()
    await connection.serve_frames(taken.extend, UnlimitedReaders())
    assert taken == FRAMES[:3]


async def test_a_partial_frame_on_a_socket_is_reported() -> None:
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    loop, taken, heard = Loop(), list[bytes](), list[int]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection_over(ours).serve_frames, taken.extend, loop, lambda: heard.append(len(taken)))
        await wait_all_tasks_blocked()
        for piece in (FRAMES[0][:9], FRAMES[0][9:], FRAMES[1][:9]):
            await theirs.send_all(piece)
            await loop.turn()
        loop.poller.read()
        nursery.cancel_scope.cancel()
    assert (taken, heard) == (FRAMES[:1], [0, 1])
    await ours.aclose()
    await theirs.aclose()
    loop.poller.close()


async def test_a_partial_frame_on_a_memory_stream_is_reported() -> None:
    ours, theirs = memory_stream_pair()
    heard: list[int] = []
    await theirs.send_all(FRAMES[0][:9])
    await theirs.send_eof()
    await connection_over(ours).serve_frames(lambda _: None, UnlimitedReaders(), lambda: heard.append(1))
    assert heard == [1]


async def test_a_memory_stream_waits_for_capacity_after_each_read() -> None:
    ours, theirs = memory_stream_pair()
    readers, taken = UnlimitedReaders(), list[bytes]()
    await theirs.send_all(FRAMES[0])
    await theirs.send_eof()
    await connection_over(ours).serve_frames(taken.extend, readers)
    assert (taken, readers.capacity_calls) == ([FRAMES[0]], 1)
