"""A host whose queue outlasts the silence timeout gets more time, instead of the same requests on new connections."""

from __future__ import annotations

import pytest

from shardraft.requests import WriteRequest
from shardraft_router.core import RouterLimits
from shardraft_router.core.retired_sessions import REPEATED_CLOSINGS_MAX
from shardraft_router.core.routing.links import EXTENSION_LIFETIME_US, EXTENSION_US_MAX
from tests.router.cluster import FakeCluster, World, at, never, writes

SILENCE = RouterLimits().silence_ms_max / 1000
STEP = 0.01


class SlowHost:
    """The only host of a cluster. It greets at once, and executes each request ``delay`` seconds after it arrived."""

    def __init__(self, delay, limits=None):
        self.world = World(FakeCluster(hosts=1, shards=1), limits=limits).ready()
        self.world.put(b"opens the session", b"first")
        self.world.settle()
        self.world.holding = True
        self.delay = delay
        self._queue = []

    def run(self, seconds):
        world = self.world
        for _ in range(round(seconds / STEP)):
            world.pass_time(STEP)
            self._queue += [(world.deadline(self.delay), request) for _, request in world.outbox]
            world.outbox = []
            while self._queue and self._queue[0][0] <= world.now_us:
                self._execute(self._queue.pop(0)[1])

    def _execute(self, request):
        world = self.world
        reply = world.cluster.answer(at(1), request)
        if request.request_id >= world.first_request_ids[at(1)]:
            world.core.received(at(1), reply, world.now_us)

    def seconds_until_dropped(self):
        """Stop answering, and return for how long the router waits for a read."""
        world, connection = self.world, self.world.first_request_ids[at(1)]
        self._queue.clear()
        started_us = world.now_us
        world.read(b"key", seconds=60)
        while world.first_request_ids[at(1)] == connection:
            world.pass_time(STEP)
        return (world.now_us - started_us) / 1e6


@pytest.mark.parametrize(("delay", "attempts"), [(1.4, 1), (2, 2), (5, 3)])
def test_a_write_completes_at_a_host_that_is_slower_than_the_silence_timeout(delay, attempts) -> None:
    host = SlowHost(delay)
    call = host.world.put(b"key", b"once", seconds=10)
    host.run(10)
    assert (call.done, call.error) == (True, None)
    assert host.world.core.writes_retried == attempts - 1
    assert host.world.cluster.applied[b"once"] == 1


@pytest.mark.parametrize("limits", [RouterLimits(), RouterLimits(silence_ms_max=80, unanswered_ms_max=500)])
def test_later_calls_to_a_slow_host_are_sent_once(limits) -> None:
    host = SlowHost(2, limits)
    world = host.world
    world.put(b"key")
    host.run(10)
    sent, calls = len(world.sent), []
    for _ in range(10):
        calls += [world.read(b"key")]
        host.run(1)
    host.run(2)
    assert [(call.done, call.error) for call in calls] == [(True, None)] * 10
    assert len(world.sent) == sent + 10


def test_a_host_that_stays_slow_keeps_its_connection() -> None:
    host = SlowHost(2)
    world = host.world
    host.seconds_until_dropped()
    connection = world.first_request_ids[at(1)]
    for _ in range(EXTENSION_LIFETIME_US // 2_000_000 + 5):
        world.read(b"key")
        host.run(2)
    assert world.first_request_ids[at(1)] == connection


@pytest.mark.parametrize("seconds", range(9, 14))  # Other timers of the router can hide a missing one.
def test_a_request_that_waits_for_the_disk_gets_its_ping_in_time_when_the_extension_ends(seconds) -> None:
    host = SlowHost(4)
    world = host.world
    world.read(b"key")
    host.run(seconds)
    connection = world.first_request_ids[at(1)]
    world.lose = writes
    world.put(b"waits for the disk")
    world.pass_time(SILENCE / 2 - 0.1)
    world.read(b"prompt")
    world.pass_time(0.2)  # The router plans its next check with the extension.
    world.holding = False
    world.pass_time(3)
    assert world.first_request_ids[at(1)] == connection


def test_the_silence_timeout_doubles_up_to_its_limit() -> None:
    host = SlowHost(60)
    longest = SILENCE + EXTENSION_US_MAX / 1e6
    waits = [host.seconds_until_dropped() for _ in range(4)]
    assert waits == pytest.approx([SILENCE, 2 * SILENCE, longest, longest], abs=2 * STEP)


@pytest.mark.parametrize(("delay", "timeouts"), [(0.7, 1), (0.8, 2)])
def test_only_a_prompt_reply_restores_the_silence_timeout(delay, timeouts) -> None:
    host = SlowHost(delay)
    host.seconds_until_dropped()
    host.run(2)
    assert host.seconds_until_dropped() == pytest.approx(timeouts * SILENCE, abs=2 * STEP)


def test_the_silence_timeout_is_restored_in_the_end_without_a_prompt_reply() -> None:
    host = SlowHost(0.8)
    host.seconds_until_dropped()
    host.run(2)
    host.world.pass_time(EXTENSION_LIFETIME_US / 1e6)
    assert host.seconds_until_dropped() == pytest.approx(SILENCE, abs=2 * STEP)


def test_replies_that_were_expected_to_take_long_do_not_keep_the_extension() -> None:
    host = SlowHost(0.8, RouterLimits(map_refresh_ms=600_000))
    world = host.world
    host.seconds_until_dropped()
    for _ in range(EXTENSION_LIFETIME_US // 1_000_000 + 3):
        world.read(b"key")
        world.settle()
        world.core.sending_delayed(at(1), world.now_us, world.deadline(0.7))
        host.run(1)
    assert host.seconds_until_dropped() == pytest.approx(SILENCE, abs=2 * STEP)


def test_a_connection_that_breaks_does_not_extend_the_silence_timeout() -> None:
    host = SlowHost(0.8)
    host.world.cut(at(1))
    host.run(2)
    assert host.seconds_until_dropped() == pytest.approx(SILENCE, abs=2 * STEP)


def closings_of(world):
    return lambda endpoint, request: (
        isinstance(request, WriteRequest) and not world.cluster.codec.decode_batch(request.payload).kinds
    )


def test_every_session_with_an_abandoned_write_is_closed_before_the_next_write() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    is_closing, sessions = closings_of(world), REPEATED_CLOSINGS_MAX + 3
    for _ in range(sessions):
        world.lose = is_closing
        world.put(b"opens the session")
        world.pass_time(0.5)
        world.lose = writes
        world.put(b"key", b"abandoned", seconds=0.1)
        world.pass_time(0.2)
        world.cut(at(1))
    abandoned = [request for _, request in world.sent if b"abandoned" in request.payload]
    assert len(abandoned) == sessions

    world.lose = never
    world.put(b"key", b"last")
    world.pass_time(0.5)
    for request in abandoned:
        world.cluster.answer(at(1), request)
    assert (world.cluster.applied[b"last"], world.cluster.applied[b"abandoned"]) == (1, 0)


def test_connections_that_keep_breaking_do_not_carry_ever_more_closings() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    is_closing = closings_of(world)
    world.lose, closings = is_closing, []
    for _ in range(20):
        world.sent.clear()
        call = world.put(b"key")
        world.pass_time(0.5)
        assert (call.done, call.error) == (True, None)
        closings.append(sum(is_closing(*each) for each in world.sent))
        world.cut(at(1))
    assert max(closings) == 1 + REPEATED_CLOSINGS_MAX

    world.lose = never
    for _ in range(20):
        world.put(b"key")
        world.pass_time(0.5)
    assert len(world.cluster.machines[1].sessions) == 1
