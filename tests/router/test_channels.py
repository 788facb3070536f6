"""``Channel`` and ``Outbox``, which carry a connection's bytes, under trio and asyncio."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketStream

from shardraft_router.runtime.async_driver import Outbox
from shardraft_router.runtime.event_loops import RECEIVE_BYTES, Channel, StreamChannel, new_loop_adapter
from shardraft_router.runtime.waiting import Signal
from tests.router.server import has_arrived

pytestmark = pytest.mark.anyio

FRAME_BYTES = 100_000
FRAMES = 400
"""Enough frames to overflow the buffers of both sockets."""


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[Channel, SocketStream]]:
    """A channel, and the other end of its connection."""
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener:
        port = listener.extra(SocketAttribute.local_port)
        async with await anyio.connect_tcp("127.0.0.1", port) as stream, await listener.listeners[0].accept() as other:
            yield new_loop_adapter().channel(stream), other


class Narrow:
    """A fake channel that accepts only three bytes without waiting."""

    def __init__(self) -> None:
        self.sent = b""

    def send_at_once(self, data: bytes) -> bytes:
        self.sent += data[:3]
        return data[3:]

    async def send(self, data: bytes) -> None:
        await anyio.lowlevel.checkpoint()
        self.sent += data

    async def receive(self) -> bytes:
        raise AssertionError("nothing is received here")


async def test_later_frames_do_not_overtake_queued_frames() -> None:
    narrow = Narrow()
    outbox = Outbox(narrow, Signal(new_loop_adapter()))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(outbox.keep_sending)
        for frame in (b"ab", b"cdefg", b"h", b"ij"):
            outbox.put(frame)
        assert narrow.sent == b"abcde"
        await anyio.wait_all_tasks_blocked()
        assert narrow.sent == b"abcdefghij"
        outbox.put(b"klm")
        assert narrow.sent == b"abcdefghijklm"
        tasks.cancel_scope.cancel()


async def test_frames_arrive_in_order_whether_they_are_sent_immediately_or_queued() -> None:
    frames = [bytes([index % 251]) * FRAME_BYTES for index in range(FRAMES)]
    received = bytearray()
    async with connected() as (channel, other), anyio.create_task_group() as tasks:
        outbox = Outbox(channel, Signal(new_loop_adapter()))
        tasks.start_soon(outbox.keep_sending)
        for index, frame in enumerate(frames):
            outbox.put(frame)
            if index in (49, 99):  # Under asyncio, the other end may read everything during such a pause.
                await anyio.wait_all_tasks_blocked()
        assert outbox.busy
        while len(received) < FRAMES * FRAME_BYTES:
            received += await other.receive(1 << 20)
        await anyio.wait_all_tasks_blocked()
        assert not outbox.busy
        outbox.put(b"and then")
        assert await other.receive() == b"and then"
        tasks.cancel_scope.cancel()
    assert received == b"".join(frames)


@pytest.mark.linux
async def test_unsent_bytes_counts_data_that_the_peer_has_not_accepted() -> None:
    size = 40_000_000
    with socket.create_server(("127.0.0.1", 0)) as listener:
        stream = await anyio.connect_tcp(*listener.getsockname())
        other, _ = listener.accept()
    with other:
        async with stream, anyio.create_task_group() as tasks:
            outbox = Outbox(new_loop_adapter().channel(stream), Signal(new_loop_adapter()))
            tasks.start_soon(outbox.keep_sending)
            outbox.put(bytes(size))
            outbox.put(b"and more")
            await anyio.wait_all_tasks_blocked()
            unsent = outbox.unsent_bytes()
            assert size // 2 < unsent <= size + len(b"and more")
            received = 0
            while received < size // 2:
                received += len(other.recv(1 << 20)) if has_arrived(other) else 0
                await anyio.lowlevel.checkpoint()
            assert outbox.unsent_bytes() < unsent
            tasks.cancel_scope.cancel()


async def test_a_small_frame_is_sent_without_a_writer_task() -> None:
    async with connected() as (channel, other):
        assert channel.send_at_once(b"frame") == b""
        assert await other.receive() == b"frame"


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("inode", "unsent"), [(7, b""), (0, b"frame")])
async def test_other_event_loops_write_directly_only_to_a_socket_with_an_inode(monkeypatch, inode, unsent) -> None:
    async with connected() as (_, stream):
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "SelectorEventLoop", Narrow)
            patch.setattr(os, "fstat", lambda _: SimpleNamespace(st_ino=inode))
            assert StreamChannel(stream).send_at_once(b"frame") == unsent


async def test_a_large_reply_arrives_in_parts_that_later_reads_do_not_overwrite() -> None:
    """All parts are read into the same buffer, so ``receive`` must return a copy of each."""
    sent = Random(1).randbytes(3 * RECEIVE_BYTES)
    parts: list[bytes] = []
    async with connected() as (channel, other), anyio.create_task_group() as tasks:
        tasks.start_soon(other.send, sent)
        while sum(map(len, parts)) < len(sent):
            parts.append(await channel.receive())
    assert b"".join(parts) == sent
    assert max(map(len, parts)) <= RECEIVE_BYTES


async def test_end_of_stream_and_a_reset_raise_different_errors() -> None:
    async with connected() as (channel, other):
        await other.send_eof()
        with pytest.raises(anyio.EndOfStream):
            await channel.receive()
    async with connected() as (channel, other):
        other.extra(SocketAttribute.raw_socket).setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await anyio.aclose_forcefully(other)
        with pytest.raises(anyio.BrokenResourceError):
            await channel.receive()
        assert channel.send_at_once(b"lost") == b"lost"
        with pytest.raises(anyio.BrokenResourceError):
            await channel.send(b"lost")
