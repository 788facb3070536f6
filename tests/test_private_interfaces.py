"""Undocumented interfaces whose change no other test would notice (docs/internals/architecture.md)."""

import signal
import socket
from random import Random

import anyio
import pytest
from websockets import frames

from shardraft.platform.signals import replace_handler
from shardraft.testing.fixtures import _fixtures_of
from shardraft.tunnel import masking


def test_masking_in_python_gives_the_result_of_the_definition():
    for size in (*range(10), 1000):
        data, mask = bytes(2) + Random(size).randbytes(size), b"\0\x01\x80\xff"
        expected = bytes(byte ^ mask[at % 4] for at, byte in enumerate(data))
        assert masking.apply_mask_in_python(data, mask) == masking.apply_mask(data, mask) == expected
    assert masking.apply_mask_in_python(b"", b"mask") == b""


@pytest.mark.parametrize("changed", [None, lambda data: data, lambda mask, data: data])
def test_masking_falls_back_if_websockets_removes_or_changes_its_function(monkeypatch, changed):
    monkeypatch.delattr(frames, "apply_mask", raising=False)
    if changed:
        monkeypatch.setattr(frames, "apply_mask", changed, raising=False)
    assert masking.fastest_masking() is masking.apply_mask_in_python


def test_the_flags_of_a_signal_are_found_in_its_sigaction():
    former = signal.signal(signal.SIGUSR2, print)
    try:
        replace_handler(signal.SIGUSR2, print)  # The first call learns Python's own flags.
        assert replace_handler(signal.SIGUSR2, print)
        signal.siginterrupt(signal.SIGUSR2, False)
        assert [replace_handler(signal.SIGUSR2, print) for _ in range(2)] == [False, False]
    finally:
        signal.signal(signal.SIGUSR2, former)


def test_pytest_lists_the_definitions_of_the_fixtures_of_a_test(request, monkeypatch):
    assert _fixtures_of(request.node)["monkeypatch"][-1].func.__name__ == "monkeypatch"


def test_an_asyncio_stream_of_anyio_buffers_nothing_after_a_send():
    size = 100_000

    async def send(stream, scope):
        await stream.send(bytes(size))
        scope.cancel()

    async def main(listener):
        received = 0
        async with await anyio.connect_tcp(*listener.getsockname()) as stream:
            stream.extra(anyio.abc.SocketAttribute.raw_socket).setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            with listener.accept()[0] as peer:
                peer.settimeout(30)
                async with anyio.create_task_group() as group:
                    group.start_soon(send, stream, group.cancel_scope)
                    while True:
                        await anyio.wait_readable(peer)
                        received += len(peer.recv(4096))
                while received < size:  # This blocks the event loop, so only bytes in the kernel can arrive.
                    received += len(peer.recv(size))
        return received

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        assert anyio.run(main, listener) == size
