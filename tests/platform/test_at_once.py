"""Non-blocking socket reads and writes, with the Python functions and, in a compiled build, the C functions."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from random import Random
from typing import Any

import attrs
import pytest

from shardraft.platform import at_once

COMPILED = "shardraft.platform.system_calls"


@attrs.frozen
class Functions:
    """One implementation of the read and write functions."""

    read: Callable[[int], bytes | None]
    write: Callable[[int, bytes], int]


IN_PYTHON = Functions(at_once.read_in_python, at_once.write_in_python)
IN_C: list[Any] = [import_module(COMPILED)] if find_spec(COMPILED) else []
BOTH = [IN_PYTHON, *(Functions(module.read_at_once, module.write_at_once) for module in IN_C)]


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
    assert (at_once.read_at_once, at_once.write_at_once) == (BOTH[-1].read, BOTH[-1].write)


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


def test_the_c_functions_do_not_block_on_a_blocking_socket(pair: tuple[socket.socket, socket.socket]) -> None:
    left, right = pair
    left.setblocking(True)
    right.setblocking(True)
    for module in IN_C:
        assert module.read_at_once(right.fileno()) is None
        assert 0 < module.write_at_once(left.fileno(), bytes(32 << 20)) < 32 << 20
