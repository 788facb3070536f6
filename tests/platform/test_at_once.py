"""The system calls of every request, with the Python functions and, in a compiled build, the C functions."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from random import Random
from typing import Any

import attrs
import pytest

from shardraft.platform import at_once, clock

COMPILED = "shardraft.platform.system_calls"


@attrs.frozen
class Functions:
    """One implementation of the socket functions."""

    read: Callable[[int], bytes | None]
    write: Callable[[int, bytes], int]
    wait: Callable[[tuple[int, ...], int], list[int]]


IN_PYTHON = Functions(at_once.read_in_python, at_once.write_in_python, at_once.wait_in_python)
IN_C: list[Any] = [import_module(COMPILED)] if find_spec(COMPILED) else []
BOTH = [IN_PYTHON, *(Functions(module.read_at_once, module.write_at_once, module.wait_readable) for module in IN_C)]


@pytest.fixture(params=BOTH, ids=["python", "c"][: len(BOTH)])
def functions(request: pytest.FixtureRequest) -> Functions:
    assert isinstance(request.param, Functions)
    return request.param


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends of a non-blocking loopback connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        left = socket.create_connection(server.getsockname())
        right, _ = server.accept()
    with left, right:
        left.setblocking(False)
        right.setblocking(False)
        yield left, right


def test_the_c_functions_are_used_if_they_were_compiled() -> None:
    assert Functions(at_once.read_at_once, at_once.write_at_once, at_once.wait_readable) == BOTH[-1]
    assert (clock.now_us is clock.now_us_in_python) == (not IN_C)


def test_written_bytes_are_read_back(functions: Functions, pair: tuple[socket.socket, socket.socket]) -> None:
    left, right = pair
    assert functions.write(left.fileno(), b"") == 0
    assert functions.write(left.fileno(), b"some bytes") == 10
    assert functions.read(right.fileno()) == b"some bytes"


def test_a_read_returns_none_without_data_and_empty_bytes_at_eof(
    functions: Functions, pair: tuple[socket.socket, socket.socket]
) -> None:
    left, right = pair
    assert functions.read(right.fileno()) is None
    left.shutdown(socket.SHUT_WR)
    assert functions.read(right.fileno()) == b""


def test_partial_writes_arrive_completely_and_in_order(
    functions: Functions, pair: tuple[socket.socket, socket.socket]
) -> None:
    left, right = pair
    data = Random(1).randbytes(32 << 20)
    sent = functions.write(left.fileno(), data)
    assert 0 < sent < len(data)
    while taken := functions.write(left.fileno(), data[sent:]):
        sent += taken
    received = []
    while (part := functions.read(right.fileno())) is not None:
        received.append(part)
        assert 0 < len(part) <= 256 << 10
    assert b"".join(received) == data[:sent]


def test_a_reset_connection_reads_as_eof_and_writes_nothing(
    functions: Functions, pair: tuple[socket.socket, socket.socket]
) -> None:
    left, right = pair
    left.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    left.close()  # The other end is reset.
    assert functions.read(right.fileno()) == b""
    assert functions.write(right.fileno(), b"some bytes") == 0


def test_a_closed_descriptor_reads_as_eof_and_writes_nothing(functions: Functions) -> None:
    with socket.socket() as closed:
        fd = closed.fileno()
    for number in (fd, -1):
        assert functions.read(number) == b""
        assert functions.write(number, b"some bytes") == 0


def test_the_c_functions_reject_invalid_arguments() -> None:
    for module in IN_C:
        for number in (-2, 1 << 31, 1 << 64):
            with pytest.raises((ValueError, OverflowError)):
                module.read_at_once(number)
            with pytest.raises((ValueError, OverflowError)):
                module.write_at_once(number, b"")
        with pytest.raises(TypeError):
            module.read_at_once("7")
        for wrong in ((1,), (1, "text"), (1, b"", 2), ("1", b"")):
            with pytest.raises(TypeError):
                module.write_at_once(*wrong)
        for wrong in (([1], 0), (("1",), 0), ((-2,), 0), ((1,), -1), ((1,), 1 << 31), ((1,), 0.5), ((1,),)):
            with pytest.raises((TypeError, ValueError)):
                module.wait_readable(*wrong)


def test_the_c_functions_do_not_block_on_a_blocking_socket(pair: tuple[socket.socket, socket.socket]) -> None:
    left, right = pair
    left.setblocking(True)
    right.setblocking(True)
    for module in IN_C:
        assert module.read_at_once(right.fileno()) is None
        assert 0 < module.write_at_once(left.fileno(), bytes(32 << 20)) < 32 << 20


@pytest.mark.parametrize("count", [3, 16, 17, 100])
def test_a_wait_returns_the_readable_and_the_closed_sockets(functions: Functions, count: int) -> None:
    pairs = [socket.socketpair() for _ in range(count)]
    descriptors = tuple(ours.fileno() for ours, _ in pairs)
    assert functions.wait(descriptors, 1) == []
    pairs[1][1].send(b"some bytes")
    pairs[-1][1].close()
    assert functions.wait(descriptors, 60_000) == [descriptors[1], descriptors[-1]]
    for ours, theirs in pairs:
        ours.close()
        theirs.close()


@pytest.mark.timeout(method="thread")  # The default method needs SIGALRM.
def test_a_wait_runs_signal_handlers_and_passes_on_their_exceptions(functions: Functions, pair) -> None:
    def interrupt(*_: object) -> None:
        raise InterruptedError

    former = signal.signal(signal.SIGALRM, interrupt)
    try:
        with pytest.raises(InterruptedError):  # noqa: PT012 - on a busy machine the signal can precede the wait
            signal.setitimer(signal.ITIMER_REAL, 0.01)
            functions.wait((pair[0].fileno(),), 10_000)
    finally:
        signal.signal(signal.SIGALRM, former)


RAW_FORK = """
import ctypes, os
from shardraft.platform import at_once

assert at_once.process_id() == os.getpid()
child = ctypes.PyDLL(None).fork()
if child == 0:
    os._exit(at_once.process_id() != os.getpid())
assert os.waitpid(child, 0) == (child, 0)
print(at_once.__file__)
"""


def test_the_process_id_changes_in_a_fork_that_bypasses_python() -> None:
    # Such a child hangs if another thread was waiting for the GIL, so the fork needs a process without other threads.
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    output = subprocess.check_output([sys.executable, "-P", "-c", RAW_FORK], env=variables, text=True)
    assert output.strip() == at_once.__file__


def test_both_builds_read_the_same_clock() -> None:
    assert clock.now_us_in_python() <= clock.now_us() <= clock.now_us_in_python()
