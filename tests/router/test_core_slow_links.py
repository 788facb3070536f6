"""A slow link is not a silent one: requests that leave late, and replies that come in parts."""

from __future__ import annotations

from shardraft.errors import DeadlineExceeded
from shardraft.requests import ReadRequest
from shardraft_router.core import RouterLimits
from tests.router.cluster import FakeCluster, World, at, writes

LIMITS = RouterLimits()
SILENCE = LIMITS.silence_ms_max / 1000
UNANSWERED = LIMITS.unanswered_ms_max / 1000
LOOK = 0.1


def world() -> World:
    cluster = FakeCluster(shards=1)
    cluster.lead(1)
    seen = World(cluster).ready()
    seen.holding = True
    return seen


def leave_slowly(seen: World, seconds: float) -> None:
    """All that is under way leaves only now, and the driver looks now and then."""
    begun_us = seen.now_us
    for _ in range(round(seconds / LOOK)):
        seen.pass_time(LOOK)
        seen.core.held_up(at(1), begun_us, seen.now_us)


def test_a_request_that_takes_long_to_leave_is_waited_for() -> None:
    seen = world()
    call = seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    leave_slowly(seen, 20)
    seen.pass_time(SILENCE - 0.1)
    assert at(1) in seen.connected
    seen.holding = False
    seen.settle()
    assert call.done
    assert len(seen.batches_sent()) == 1


def test_once_it_has_left_a_silent_host_is_found_as_soon_as_ever() -> None:
    seen = world()
    seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    leave_slowly(seen, 5)
    seen.pass_time(SILENCE + 0.01)
    assert len(seen.batches_sent()) == 2


def test_a_request_before_one_that_is_held_up_is_not() -> None:
    """A frozen host takes in what comes until its buffers are full."""
    seen = world()
    seen.put(b"lost", seconds=60)
    seen.settle()
    seen.pass_time(0.1)
    seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    leave_slowly(seen, SILENCE - 0.1)
    assert len(seen.batches_sent()) == 2
    seen.pass_time(0.01)
    assert len(seen.batches_sent()) > 2


def test_a_reply_that_comes_in_parts_is_waited_for() -> None:
    seen = world()
    call = seen.read(b"large", seconds=60)
    seen.settle()
    for _ in range(20):
        seen.pass_time(SILENCE / 2)
        seen.core.heard(at(1), seen.now_us)
    assert at(1) in seen.connected
    seen.holding = False
    seen.settle()
    assert call.done
    assert len(seen.sent) == 1


def test_replies_that_follow_each_other_slowly_are_all_waited_for() -> None:
    """Six requests left at once, and each reply takes as long as a lost one is waited for."""
    seen = world()
    for number in range(6):
        seen.read(b"%d" % number, seconds=60)
        seen.settle()
    while seen.outbox:
        for _ in range(4):
            seen.pass_time(UNANSWERED / 4)
            seen.core.heard(at(1), seen.now_us)
        seen.deliver(*seen.outbox.pop(0))
    seen.settle()
    assert [call.error for call in seen.completed] == [None] * 6
    assert len([request for _, request in seen.sent if isinstance(request, ReadRequest)]) == 6


def test_a_large_batch_that_was_lost_is_given_more_time() -> None:
    """A tunnel takes it in at once, and carries it on for four seconds while the host says nothing."""
    seen = world()
    call = seen.put(b"large", bytes(1 << 20), seconds=30)
    seen.settle()
    attempts, waited = 1, 0.0
    while waited < 4:
        seen.pass_time(0.1)
        waited += 0.1
        if len(seen.batches_sent()) > attempts:  # It was given up, and sent on another connection.
            attempts, waited = attempts + 1, 0.0
    assert attempts == 3
    seen.holding = False
    seen.settle()
    assert call.done
    assert call.error is None


def test_small_writes_find_a_silent_host_as_soon_as_ever_however_often_they_are_lost() -> None:
    seen = world()
    call = seen.put(b"key", seconds=10)
    seen.lose = writes
    seen.holding = False
    seen.pass_time(10)
    assert isinstance(call.error, DeadlineExceeded)
    assert len(seen.batches_sent()) >= 6


def test_a_silent_link_is_dropped_where_requests_are_given_up_sooner_than_hosts() -> None:
    cluster = FakeCluster(shards=1)
    cluster.lead(1)
    seen = World(cluster, limits=RouterLimits(silence_ms_max=2_500, unanswered_ms_max=500)).ready()
    seen.pass_time(5)
    seen.put(b"answered")  # Its timer wakes the router while the next request waits.
    seen.pass_time(1.5)
    seen.holding = True
    seen.put(b"key", seconds=60)
    seen.pass_time(2.4)
    seen.core.tick(seen.now_us + 200_000)
    assert list(seen.core.take().drops) == [at(1)]
