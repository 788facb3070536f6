"""The poller wakes the loop, calls the readers of ready sockets, and runs callbacks from threads."""

from __future__ import annotations

import os
import resource
import socket
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from shardraft.server.loop.poller import (
    ON_CLOSE,
    SELECTED_MAX,
    Poller,
)

pytestmark = pytest.mark.trio


def always() -> bool:
    return True


@pytest.fixture
def capacity() -> SimpleNamespace:
    return SimpleNamespace(exists=always)


@pytest.fixture
def poller(capacity) -> Iterator[Poller]:
    poller = Poller(lambda: capacity.exists(), always)
    yield poller
    poller.close()


@pytest.fixture
def pairs() -> Iterator[list[tuple[socket.socket, socket.socket]]]:
    pairs = [socket.socketpair() for _ in range(3)]
    yield pairs
    for pair in pairs:
        for each in pair:
            each.close()


def read_while(poller: Poller, capacity, exists) -> None:
    capacity.exists = exists
    poller.read()
    capacity.exists = always


Pairs = list[tuple[socket.socket, socket.socket]]


async def test_only_the_readers_of_ready_sockets_are_called(poller: Poller, pairs: Pairs) -> None:
    heard: list[bytes] = []
    for ours, _ in pairs:
        poller.add(ours.fileno(), lambda ours=ours: heard.append(ours.recv(9)))
    poller.read()
    assert heard == []
    pairs[1][1].send(b"one")
    await trio.lowlevel.wait_readable(poller.fileno())
    poller.read()
    poller.read()
    assert heard == [b"one"]


async def test_unread_data_is_read_in_a_later_pass(poller: Poller, capacity, pairs: Pairs) -> None:
    heard: list[bytes] = []
    for ours, theirs in pairs:
        poller.add(ours.fileno(), lambda ours=ours: heard.append(ours.recv(1)))
        theirs.send(b"ab")
    read_while(poller, capacity, lambda: False)
    assert heard == []
    read_while(poller, capacity, lambda: not heard)
    assert len(heard) == 1
    while len(heard) < 6:
        await trio.lowlevel.wait_readable(poller.fileno())
        poller.read()
    assert sorted(heard) == [b"a"] * 3 + [b"b"] * 3


async def test_a_socket_closed_by_its_peer_is_readable(poller: Poller, pairs: Pairs) -> None:
    heard: list[bytes] = []
    ours, theirs = pairs[0]

    def read() -> None:
        heard.append(ours.recv(9))
        poller.remove(ours.fileno())

    poller.add(ours.fileno(), read)
    theirs.close()
    await trio.lowlevel.wait_readable(poller.fileno())
    poller.read()
    poller.read()
    assert heard == [b""]


@pytest.mark.linux
async def test_an_on_close_reader_is_not_called_before_the_peer_closes(poller: Poller, pairs: Pairs) -> None:
    heard: list[bytes] = []
    ours, theirs = pairs[0]
    poller.add(ours.fileno(), lambda: heard.append(ours.recv(1)), ON_CLOSE)
    theirs.send(b"x")
    poller.read()
    assert heard == []
    theirs.close()
    await trio.lowlevel.wait_readable(poller.fileno())
    poller.read()
    poller.read()
    assert heard == [b"x", b""]


async def test_a_reader_that_another_removed_in_the_same_pass_is_not_called(poller: Poller, pairs: Pairs) -> None:
    called: list[int] = []

    def read(index: int) -> None:
        called.append(index)
        for ours, _ in pairs:
            poller.remove(ours.fileno())

    for index, (ours, theirs) in enumerate(pairs):
        poller.add(ours.fileno(), lambda index=index: read(index))
        theirs.send(b"x")
    poller.read()
    poller.read()
    assert len(called) == 1


async def test_a_wake_up_is_cleared_by_the_next_read(poller: Poller) -> None:
    poller.wake()
    await trio.lowlevel.wait_readable(poller.fileno())
    poller.read()
    with trio.move_on_after(0) as scope:
        await trio.lowlevel.wait_readable(poller.fileno())
    assert scope.cancelled_caught, "nothing wakes it any more"


async def test_repeated_wake_ups_without_a_waiter_do_not_block(poller: Poller) -> None:
    for _ in range(100_000):
        poller.wake()
    await trio.lowlevel.wait_readable(poller.fileno())


async def test_callbacks_from_threads_run_on_the_loop_in_order(poller: Poller) -> None:
    loop, ran = threading.get_ident(), []
    numbers = range(1000)

    def call() -> None:
        for number in numbers:
            poller.call_soon(lambda number=number: ran.append((threading.get_ident(), number)))

    thread = threading.Thread(target=call)
    thread.start()
    while len(ran) < len(numbers):
        await trio.lowlevel.wait_readable(poller.fileno())
        poller.read()
    thread.join()
    assert ran == [(loop, number) for number in numbers]


async def test_a_callback_queued_during_a_pass_is_not_lost_when_the_waker_is_cleared(
    poller: Poller, pairs: Pairs
) -> None:
    ran: list[int] = []
    ours, theirs = pairs[0]

    def read() -> None:
        ours.recv(9)
        poller.call_soon(lambda: ran.append(1))  # A thread may do this at any point in a pass.

    poller.add(ours.fileno(), read)
    theirs.send(b"x")
    poller.wake()
    poller.read()
    with trio.fail_after(1):
        while not ran:
            await trio.lowlevel.wait_readable(poller.fileno())
            poller.read()


async def test_sockets_skipped_for_lack_of_capacity_are_read_first_in_the_next_pass(
    poller: Poller, capacity, pairs: Pairs
) -> None:
    """The kernel reports unread sockets in the same order each time, so the first could otherwise starve the rest."""
    heard: list[int] = []
    for index, (ours, theirs) in enumerate(pairs):
        poller.add(ours.fileno(), lambda index=index, ours=ours: heard.append(index) if ours.recv(1) else None)
        theirs.send(bytes(30))
    for passes in range(1, 31):
        read_while(poller, capacity, lambda passes=passes: len(heard) < passes)
    assert [heard.count(index) for index in range(3)] == [10, 10, 10]


async def test_a_skipped_socket_is_not_read_after_it_is_removed(poller: Poller, capacity, pairs: Pairs) -> None:
    heard: list[int] = []
    for index, (ours, theirs) in enumerate(pairs):
        poller.add(ours.fileno(), lambda index=index: heard.append(index))
        theirs.send(b"x")
    read_while(poller, capacity, lambda: not heard)
    for ours, _ in pairs:
        poller.remove(ours.fileno())
    poller.read()
    assert len(heard) == 1


async def test_callbacks_from_threads_run_even_without_capacity(poller: Poller, capacity) -> None:
    ran: list[int] = []
    poller.call_soon(lambda: ran.append(1))
    await trio.lowlevel.wait_readable(poller.fileno())
    read_while(poller, capacity, lambda: False)
    assert ran == [1]


async def test_a_wait_can_be_cancelled_and_begun_again(poller: Poller) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.lowlevel.wait_readable, poller.fileno())
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    poller.wake()
    await trio.lowlevel.wait_readable(poller.fileno())


@pytest.mark.parametrize("seconds_max", [0.001, 60.0])
async def test_incoming_data_ends_a_blocking_read(poller: Poller, pairs: Pairs, seconds_max: float) -> None:
    """A short wait uses ``select``, and a longer one uses epoll."""
    ours, theirs = pairs[0]
    heard: list[bytes] = []
    poller.add(ours.fileno(), lambda: heard.append(ours.recv(9)))
    poller.read(1e-6)
    theirs.send(b"x")
    poller.read(seconds_max)
    assert heard == [b"x"]


async def test_short_waits_work_with_a_descriptor_too_high_for_select() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], SELECTED_MAX + 64), limits[1]))
    taken = [os.open(os.devnull, os.O_RDONLY)]
    try:
        while taken[-1] < SELECTED_MAX:
            taken.append(os.dup(taken[0]))
        poller = Poller(always, always)
        assert poller.fileno() > SELECTED_MAX
        for _ in range(3):
            poller.read(1e-6)
        poller.close()
    finally:
        for fd in taken:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
