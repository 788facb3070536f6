"""The main loop sleeps until an event arrives, and reads sockets only while the inbox has capacity."""

from __future__ import annotations

import socket
import threading
from collections.abc import AsyncIterator
from contextlib import closing

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from shardraft.host.events import Event, PeerFrameReceived, Tick
from shardraft.host.messages import Round
from shardraft.server.loop.arrivals import GATHER_US, READ_REQUESTS_MAX, Arrivals, LogCommitted
from shardraft.server.loop.inbox import (
    CPU_WAIT_SHARE_MIN,
    CPU_WAIT_WINDOW_US,
    OTHERS_WAIT_US_MAX,
    OTHERS_WAIT_US_MIN,
    SHORT_WAITS_OF_A_BUSY_LOOP,
    Inbox,
)
from shardraft.storage.log.clock import now_us

pytestmark = pytest.mark.trio

EVENTS_MAX = 3
NEVER_US = 2**62


class Clock:
    """A clock that advances only when a test sets ``now_us``."""

    def __init__(self) -> None:
        self.now_us = 1

    def __call__(self) -> int:
        return self.now_us


@pytest.fixture
async def inbox() -> AsyncIterator[Inbox]:
    inbox = Inbox(EVENTS_MAX)
    yield inbox
    inbox.close()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def still(clock: Clock) -> AsyncIterator[Inbox]:
    """An inbox with a manually advanced clock."""
    inbox = Inbox(EVENTS_MAX, clock)
    yield inbox
    inbox.close()


async def take(inbox: Inbox, events_max: int, deadline_us: int) -> list[Event | LogCommitted]:
    """Wait and take events as a turn does. Returns [] if the deadline passes first."""
    await inbox.wait(deadline_us)
    return inbox.arrivals.take(events_max)


async def test_the_loop_sleeps_until_an_event_is_put(inbox: Inbox) -> None:
    taken: list[object] = []
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def loop() -> None:
            taken.extend(await take(inbox, 10, NEVER_US))

        await wait_all_tasks_blocked()
        assert taken == []
        inbox.put(Tick(1))
    assert taken == [Tick(1)]


async def test_a_callback_from_a_thread_wakes_the_loop(inbox: Inbox) -> None:
    thread = threading.Thread(target=lambda: inbox.call_soon(lambda: inbox.put(Tick(2))))
    thread.start()
    assert await take(inbox, 10, NEVER_US) == [Tick(2)]
    thread.join()


async def test_the_loop_wakes_at_its_deadline_without_events(inbox: Inbox, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inbox.run_timer)
        await wait_all_tasks_blocked()
        begun = trio.current_time()
        assert await take(inbox, 10, now_us() + 5_000_000) == []
        assert trio.current_time() == pytest.approx(begun + 5, abs=0.5)
        nursery.cancel_scope.cancel()


async def test_a_socket_is_read_only_while_the_inbox_has_capacity(inbox: Inbox) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        put: list[int] = []

        def read() -> None:
            for byte in ours.recv(2):
                put.append(byte)
                inbox.put(Tick(byte))

        inbox.add(ours.fileno(), read)
        theirs.send(bytes(range(21)))
        assert await take(inbox, 1, NEVER_US) == [Tick(0)]
        taken: list[object] = []
        while len(taken) < 20:
            taken += await take(inbox, 1, NEVER_US)
            waiting = len(put) - 1 - len(taken)
            assert waiting <= EVENTS_MAX, "a read of two may pass the limit by one, and none begins at it"
        assert taken == [Tick(byte) for byte in range(1, 21)]
        inbox.remove(ours.fileno())


async def test_stream_readers_wait_for_capacity(inbox: Inbox) -> None:
    for number in range(EVENTS_MAX):
        inbox.put(Tick(number))
    had_capacity = trio.Event()
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def reader() -> None:
            await inbox.capacity()
            had_capacity.set()

        await wait_all_tasks_blocked()
        assert not had_capacity.is_set()
        await take(inbox, 1, NEVER_US)
        await had_capacity.wait()


async def make_busy(inbox: Inbox) -> None:
    for number in range(SHORT_WAITS_OF_A_BUSY_LOOP):
        inbox.put(Tick(number))
        assert await take(inbox, 10, NEVER_US) == [Tick(number)]


class Bystander:
    """A task that counts how often it is scheduled."""

    def __init__(self) -> None:
        self.turns = 0

    async def run(self) -> None:
        while True:
            self.turns += 1
            await trio.lowlevel.checkpoint()


async def test_a_busy_loop_yields_to_other_tasks_only_when_they_are_due(still: Inbox, clock: Clock) -> None:
    ours, theirs = socket.socketpair()
    bystander = Bystander()
    with ours, theirs:
        still.add(ours.fileno(), lambda: still.put(Tick(ours.recv(1)[0])))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bystander.run)
            await make_busy(still)
            turns = bystander.turns
            for number in range(1, 10):
                theirs.send(bytes([number]))
                assert await take(still, 10, NEVER_US) == [Tick(number)]
            assert bystander.turns == turns
            for number in (10, 11):  # Two passes, because trio may schedule either task first in the first one.
                clock.now_us += OTHERS_WAIT_US_MAX
                theirs.send(bytes([number]))
                assert await take(still, 10, NEVER_US) == [Tick(number)]
            assert bystander.turns > turns
            nursery.cancel_scope.cancel()
        still.remove(ours.fileno())


async def test_a_busy_loop_yields_less_often_until_another_task_has_work(still: Inbox, clock: Clock) -> None:
    async def next_interval_us() -> int:
        clock.now_us = still.arrivals.others_due_us
        await take(still, 10, 0)
        return still.arrivals.others_due_us - clock.now_us

    work = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(still.run_timer)
        nursery.start_soon(work.wait)
        await wait_all_tasks_blocked()
        await make_busy(still)
        assert await next_interval_us() == OTHERS_WAIT_US_MAX
        work.set()
        assert still.arrivals.others_due_us == clock.now_us + OTHERS_WAIT_US_MIN
        assert [await next_interval_us() for _ in range(5)] == [4_000, 8_000, 16_000, 32_000, 32_000]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("share", "gathers"), [(CPU_WAIT_SHARE_MIN, True), (CPU_WAIT_SHARE_MIN - 0.01, False), (None, False)]
)
async def test_requests_gather_only_while_the_loop_waits_for_a_cpu(clock: Clock, share, gathers: bool) -> None:
    inbox = Inbox(EVENTS_MAX, clock, lambda: None if share is None else round(share * (clock.now_us - 1)))
    (client, of_client), (peer, of_peer) = socket.socketpair(), socket.socketpair()
    with client, of_client, peer, of_peer, closing(inbox):
        inbox.clients.add(client.fileno(), lambda: inbox.put(Tick(client.recv(1)[0])))
        inbox.add(peer.fileno(), lambda: inbox.put(Tick(peer.recv(1)[0])))
        await make_busy(inbox)
        for _ in range(2):
            clock.now_us += CPU_WAIT_WINDOW_US
            await take(inbox, 10, 0)
        inbox.arrivals.gather()
        of_client.send(b"\1")
        of_peer.send(b"\2")
        clock.now_us += GATHER_US - 1
        assert set(await take(inbox, 10, NEVER_US)) == ({Tick(2)} if gathers else {Tick(1), Tick(2)})
        clock.now_us += 1
        assert inbox.arrivals.poll_if_busy() is gathers
        assert inbox.arrivals.take(10) == ([Tick(1)] if gathers else [])
        inbox.clients.remove(client.fileno())
        inbox.add(client.fileno(), lambda: None)
        inbox.remove(client.fileno())


async def test_a_callback_from_a_thread_ends_the_wait_of_a_busy_loop(still: Inbox, clock: Clock) -> None:
    await make_busy(still)
    thread = threading.Thread(target=lambda: still.call_soon(lambda: still.put(Tick(2))))
    thread.start()
    assert await take(still, 10, NEVER_US) == [Tick(2)]
    thread.join()


async def test_a_busy_loop_takes_a_turn_at_its_deadline(still: Inbox, clock: Clock) -> None:
    await make_busy(still)
    assert await take(still, 10, clock.now_us) == []


async def test_a_loop_stays_busy_after_one_long_wait_but_not_after_two(still: Inbox, clock: Clock) -> None:
    for _ in range(5 * SHORT_WAITS_OF_A_BUSY_LOOP):
        clock.now_us += OTHERS_WAIT_US_MAX
        await take(still, 10, 0)
    for stays_busy in (True, False):
        clock.now_us += OTHERS_WAIT_US_MAX
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take, still, 10, NEVER_US)
            await wait_all_tasks_blocked()
            clock.now_us += OTHERS_WAIT_US_MAX
            still.put(Tick(1))
        assert (still.arrivals.others_due_us > 0) is stays_busy


async def test_a_lightly_loaded_loop_sleeps_in_trio(still: Inbox, clock: Clock) -> None:
    for _ in range(SHORT_WAITS_OF_A_BUSY_LOOP - 1):
        still.put(Tick(1))
        await take(still, 10, NEVER_US)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def loop() -> None:
            await take(still, 10, NEVER_US)

        await wait_all_tasks_blocked()
        still.put(Tick(2))


async def test_a_busy_loop_sleeps_in_trio_once_events_stop(inbox: Inbox) -> None:
    await make_busy(inbox)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def loop() -> None:
            await take(inbox, 10, NEVER_US)

        await wait_all_tasks_blocked()  # This would never return if the loop blocked in its own poller.
        inbox.put(Tick(2))


async def test_a_coalesced_sleep_ends_with_the_first_wake_up_after_its_earliest_time(
    still: Inbox, clock: Clock
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(still.sleep_coalesced, 100, NEVER_US)
        for clock.now_us in (99, 100):
            await wait_all_tasks_blocked()
            assert nursery.child_tasks
            await still.wait(0)


async def test_a_coalesced_sleep_ends_at_its_latest_time_if_the_loop_stays_asleep(
    still: Inbox, autojump_clock: MockClock
) -> None:
    await still.sleep_coalesced(1_000_001, 2_000_001)
    assert trio.current_time() == 2


async def test_each_message_of_a_frame_counts_towards_the_events_of_a_turn() -> None:
    arrivals = Arrivals(100, lambda: 0, lambda: None)
    for messages in (3, 0, 3, 9, 1):
        arrivals.put(PeerFrameReceived(0, 2, (Round(1, 0, 0),) * messages))
    assert [len(arrivals.take(5)) for _ in range(3)] == [3, 1, 1]
    arrivals.poller.close()


async def test_only_waiting_for_work_counts_as_idle_time(clock: Clock) -> None:
    with closing(Inbox(EVENTS_MAX, clock)) as inbox:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inbox.wait, NEVER_US)
            await wait_all_tasks_blocked()
            clock.now_us += 700
            assert inbox.idle_us() == 700
            inbox.put(Tick(1))
        clock.now_us += 300
        await inbox.wait(NEVER_US)
        assert inbox.idle_us() == 700
        inbox.arrivals.poller.read(seconds_max=0.001)
        assert inbox.idle_us() > 700


@pytest.mark.parametrize(
    ("others", "events_max", "expected"), [(1, 8, (1, 7)), (20, 8, (6, 2)), (0, 8, (0, 8)), (20, 1, (1, 1))]
)
async def test_other_events_overtake_those_of_clients_but_leave_them_a_share(inbox, others, events_max, expected):
    for number in range(20):
        inbox.clients.put(Tick(100 + number))
    for number in range(others):
        inbox.put(Tick(number))
    taken = [event.now_us for event in inbox.arrivals.take(events_max)]
    assert taken == [*range(expected[0]), *range(100, 100 + expected[1])]


@pytest.mark.parametrize("clients_flood", [True, False])
async def test_a_full_queue_stops_only_the_readers_of_its_own_kind(inbox, clients_flood):
    flooding, other = (inbox.clients, inbox) if clients_flood else (inbox, inbox.clients)
    (loud, of_loud), (quiet, of_quiet) = socket.socketpair(), socket.socketpair()
    with loud, of_loud, quiet, of_quiet:
        flooding.add(loud.fileno(), lambda: flooding.put(Tick(loud.recv(1)[0])))
        other.add(quiet.fileno(), lambda: other.put(Tick(quiet.recv(1)[0])))
        of_loud.send(bytes(100))
        for _ in range(2 * EVENTS_MAX):
            inbox.arrivals.read_now()
        of_quiet.send(b"\1")
        inbox.arrivals.read_now()
        await other.capacity()
        assert sorted(event.now_us for event in inbox.arrivals.take(100)) == [0] * EVENTS_MAX + [1]
        inbox.arrivals.read_now()
        assert Tick(0) in inbox.arrivals.take(100)


async def test_only_a_limited_number_of_requests_is_read_between_two_turns():
    with closing(Inbox(2 * READ_REQUESTS_MAX - 10)) as inbox:
        for expected in (READ_REQUESTS_MAX, READ_REQUESTS_MAX - 9, 1):
            for _ in range(expected):
                assert inbox.arrivals.has_client_capacity()
                inbox.clients.put(Tick(0))
            assert not inbox.arrivals.has_client_capacity()
            inbox.arrivals.take(1)
