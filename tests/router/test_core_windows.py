"""Large requests are paced per connection, so that a renewal never waits behind many of them."""

import pytest

from shardraft.host.voter import session_error
from shardraft.kv.commands import ANY_REVISION, PUT, Refusal
from shardraft.requests import ErrorReply, MapRequest, ReadRequest, WriteRequest
from shardraft.requests.pacing import QUEUE_US_MAX, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN, next_window
from shardraft.wire.client import CapnpBatchCodec
from tests.router.cluster import FakeCluster, World, at

MIB = 1 << 20
SLOW_SECONDS = 2 * QUEUE_US_MAX / 1e6


def held_world():
    cluster = FakeCluster(hosts=1, shards=4, codec=CapnpBatchCodec())
    seen = World(cluster).ready()
    seen.holding = True
    return seen


@pytest.fixture
def loading():
    seen = held_world()
    seen.calls = [seen.put(b"%d" % number, bytes(MIB), seconds=60) for number in range(32)]
    seen.settle()
    return seen


def on_the_way(seen, kind=WriteRequest):
    return [request for _, request in seen.outbox if isinstance(request, kind)]


def deliver(seen, kind=object):
    requests, seen.outbox = on_the_way(seen, kind), []
    for request in requests:
        seen.deliver(at(1), request)
    seen.settle()


def test_shards_take_turns_on_a_slow_link(loading):
    shards = []
    for _ in range(8):
        (request,) = on_the_way(loading)
        shards.append(request.shard)
        loading.pass_time(SLOW_SECONDS)
        deliver(loading)
    assert sorted(shards) == [1, 1, 2, 2, 3, 3, 4, 4]


def test_the_window_grows_on_a_fast_link_even_while_no_write_commits(loading):
    counts = []
    for _ in range(4):
        counts.append(len(on_the_way(loading)))
        deliver(loading, MapRequest)
    assert counts[0] == 1
    assert counts[-1] == WINDOW_BYTES_MAX // MIB


def test_the_window_shrinks_to_what_the_link_transmits_in_time():
    assert next_window(WINDOW_BYTES_MAX, 8 * MIB, 4 * QUEUE_US_MAX) == 2 * MIB
    assert next_window(WINDOW_BYTES_MAX, MIB, 100 * QUEUE_US_MAX) == WINDOW_BYTES_MIN


def test_a_renewal_and_its_retry_ignore_a_full_window(loading):
    renewal = loading.core.locks.write(PUT, b"lock", b"", ANY_REVISION, loading.deadline())
    loading.settle()
    first, request = on_the_way(loading)
    loading.outbox.clear()
    loading.deliver(at(1), first)
    loading.core.received(at(1), ErrorReply(request.request_id, session_error(Refusal.WINDOW_FULL, 1)), loading.now_us)
    loading.pass_time(0.1)
    assert loading.core._links.at(at(1)).window.is_full
    deliver(loading)
    assert (renewal.done, renewal.error) == (True, None)


def test_a_small_read_ignores_a_full_window(loading):
    loading.read(b"key")
    loading.settle()
    assert len(on_the_way(loading, ReadRequest)) == 1


def test_reads_of_many_keys_are_paced():
    seen = held_world()
    calls = [seen.read(b"%400d" % number) for number in range(6_000)]
    seen.settle()
    assert len(on_the_way(seen, ReadRequest)) == 1
    seen.holding = False
    seen.settle()
    assert all(call.done and call.error is None for call in calls)


def test_a_new_connection_has_an_empty_window(loading):
    loading.cut(at(1))
    loading.holding = False
    loading.pass_time(1)
    assert all(call.done and call.error is None for call in loading.calls)
