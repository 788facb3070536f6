"""The kernel's count of unsent bytes, and the transmission delays that ``SendQueue`` derives from it."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest

from shardraft.platform.tcp import unsent_bytes
from shardraft.wire.send_queue import SendQueue


@pytest.mark.linux
def test_unsent_bytes_counts_what_the_receiver_has_no_buffer_space_for() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as ours:
        theirs, _ = listener.accept()
        with theirs:
            ours.setblocking(False)
            taken = 0
            with suppress(BlockingIOError):
                while True:
                    taken += ours.send(bytes(1 << 20))
            unsent = unsent_bytes(ours.fileno())
            assert 0 < unsent < taken
            received = 0
            while received < taken - unsent // 2:
                received += len(theirs.recv(1 << 20))
            assert unsent_bytes(ours.fileno()) < unsent


def test_a_regular_file_has_no_unsent_bytes(tmp_path: object) -> None:
    with open(f"{tmp_path}/file", "wb") as file:
        assert unsent_bytes(file.fileno()) == 0


def test_data_that_was_unsent_at_the_previous_poll_is_reported_as_delayed() -> None:
    queue = SendQueue()
    queue.sent(100, 10)
    queue.sent(1000, 20)
    queue.sent(100, 30)
    assert queue.poll(1100, 50) is None  # There is no previous poll to compare with.
    assert queue.poll(600, 100) == (20, 50)
    assert queue.poll(100, 150) == (20, 100)
    assert queue.poll(0, 200) == (30, 150)
    assert queue.poll(0, 250) is None


def test_a_stalled_queue_reports_no_delay() -> None:
    queue = SendQueue()
    queue.sent(1000, 10)
    assert queue.poll(700, 50) is None
    assert queue.poll(700, 100) is None
    queue.sent(50, 110)
    assert queue.poll(750, 150) is None
    assert queue.poll(749, 200) == (10, 150)


def test_data_transmitted_before_the_next_poll_is_not_reported_as_delayed() -> None:
    queue = SendQueue()
    for number in range(10):
        queue.sent(100, 100 * number)
        assert queue.poll(0, 100 * number + 50) is None


def test_a_closed_socket_has_no_unsent_bytes() -> None:
    closed = socket.socket()
    closed.close()
    assert unsent_bytes(closed.fileno()) == 0
