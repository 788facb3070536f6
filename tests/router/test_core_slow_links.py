"""A slow link is not mistaken for an unresponsive host: requests are transmitted late, or replies arrive in parts."""

from __future__ import annotations

from shardraft.errors import DeadlineExceeded
from shardraft.requests import ReadRequest
from shardraft_router.core import RouterLimits
from tests.router.cluster import FakeCluster, World, at

LIMITS = RouterLimits()
SILENCE = LIMITS.silence_ms_max / 1000
UNANSWERED = LIMITS.unanswered_ms_max / 1000
POLL_SECONDS = 0.1


def world() -> World:
    cluster = FakeCluster(shards=1)
    cluster.lead(1)
    seen = World(cluster).ready()
    seen.holding = True
    return seen


def transmit_slowly(seen: World, seconds: float) -> None:
    """Advance the clock, and report periodically, as a driver would, that the requests are still being transmitted."""
    begun_us = seen.now_us
    for _ in range(round(seconds / POLL_SECONDS)):
        seen.pass_time(POLL_SECONDS)
        seen.core.sending_delayed(at(1), begun_us, seen.now_us)


def test_a_request_that_is_transmitted_slowly_does_not_time_out() -> None:
    seen = world()
    call = seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    transmit_slowly(seen, 20)
    seen.pass_time(SILENCE - 0.1)
    assert at(1) in seen.connected
    seen.holding = False
    seen.settle()
    assert call.done
    assert len(seen.batches_sent()) == 1


def test_the_normal_silence_timeout_applies_once_a_request_is_transmitted() -> None:
    seen = world()
    seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    transmit_slowly(seen, 3)
    seen.pass_time(SILENCE + 0.01)
    assert len(seen.batches_sent()) == 2


def test_a_delayed_request_does_not_postpone_the_timeout_of_an_earlier_one() -> None:
    """The kernel of a frozen host keeps accepting data until its buffers are full."""
    seen = world()
    seen.put(b"lost", seconds=60)
    seen.settle()
    seen.pass_time(0.1)
    seen.put(b"large", bytes(1 << 20), seconds=60)
    seen.settle()
    transmit_slowly(seen, SILENCE - 0.1)
    assert len(seen.batches_sent()) == 2
    seen.pass_time(0.01)
    assert len(seen.batches_sent()) > 2


def test_a_reply_that_arrives_in_parts_does_not_time_out() -> None:
    seen = world()
    call = seen.read(b"large", seconds=60)
    seen.settle()
    for _ in range(20):
        seen.pass_time(SILENCE / 2)
        seen.core.bytes_received(at(1), seen.now_us)
    assert at(1) in seen.connected
    seen.holding = False
    seen.settle()
    assert call.done
    assert len(seen.sent) == 1


def test_requests_queued_behind_slow_replies_are_not_retried() -> None:
    """Six requests are sent together, and each reply takes the full ``unanswered_ms_max`` to arrive."""
    seen = world()
    for number in range(6):
        seen.read(b"%d" % number, seconds=60)
        seen.settle()
    while seen.outbox:
        for _ in range(4):
            seen.pass_time(UNANSWERED / 4)
            seen.core.bytes_received(at(1), seen.now_us)
        seen.deliver(*seen.outbox.pop(0))
    seen.settle()
    assert [call.error for call in seen.completed] == [None] * 6
    assert len([request for _, request in seen.sent if isinstance(request, ReadRequest)]) == 6


def test_each_retry_of_a_large_batch_gets_a_longer_timeout() -> None:
    """A tunnel accepts the batch immediately, and then takes four seconds to forward it, while the host is silent."""
    seen = world()
    call = seen.put(b"large", bytes(1 << 20), seconds=30)
    seen.settle()
    attempts, waited = 1, 0.0
    while waited < 4:
        seen.pass_time(0.1)
        waited += 0.1
        if len(seen.batches_sent()) > attempts:  # The attempt timed out, and the batch was sent again.
            attempts, waited = attempts + 1, 0.0
    assert attempts == 3
    seen.holding = False
    seen.settle()
    assert call.done
    assert call.error is None


def test_retries_of_small_writes_keep_the_normal_silence_timeout() -> None:
    seen = world()
    seen.holding = False

    def is_dropped(endpoint, request) -> bool:
        """Only the first request of each connection, which is for the shard map, reaches the host."""
        return request.request_id > seen.first_request_ids[endpoint]

    seen.lose = is_dropped
    call = seen.put(b"key", seconds=10)
    seen.pass_time(10)
    assert isinstance(call.error, DeadlineExceeded)
    assert len(seen.batches_sent()) >= 6


def test_a_silent_link_is_dropped_even_if_requests_time_out_before_the_silence_limit() -> None:
    cluster = FakeCluster(shards=1)
    cluster.lead(1)
    seen = World(cluster, limits=RouterLimits(silence_ms_max=2_500, unanswered_ms_max=500)).ready()
    seen.pass_time(5)
    seen.put(b"answered")  # This call's timer wakes the router while the next request waits.
    seen.pass_time(1.5)
    seen.holding = True
    seen.put(b"key", seconds=60)
    seen.pass_time(2.4)
    seen.core.tick(seen.now_us + 200_000)
    assert list(seen.core.take().drops) == [at(1)]
