"""The release of a lock follows the router's earlier writes, wherever they wait, and overtakes its later ones."""

import sys

import pytest

from shardraft.errors import LeaseLost, WrongShard
from shardraft.host.serving.overload import overloaded_error
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft_router.core import RouterLimits
from shardraft_router.core.earlier_writes import CompoundWrite
from shardraft_router.core.locks.claims import Phase
from tests.router.cluster import FakeCluster, World, key_held, writes

KEY = b"{job}/late"
REFUSALS = {"overload": overloaded_error(1), "transaction": key_held(), "old map": WrongShard()}
WRITES = {
    "put": lambda world: world.put(KEY),
    "put_many": lambda world: world.core.put_many([KEY, KEY + b"2"], [b"1", b"2"], world.deadline()),
    "batch": lambda world: world.core.write_atomic([(PUT, KEY, b"", ANY_REVISION)], world.deadline()),
    "add": lambda world: world.core.additions.add(KEY, 1, 0, world.deadline()),
    "other shard": lambda world: world.put(in_other_shard(world)),
    "across shards": lambda world: world.core.write_atomic(
        [(PUT, key, b"", ANY_REVISION) for key in (KEY, in_other_shard(world))], world.deadline()
    ),
}


def in_other_shard(world):
    locate = world.cluster.shard_map.locate
    return next(key for key in (b"late%d" % n for n in range(99)) if locate(key)[0] != locate(KEY)[0])


def acquire(world, lock=b"job", ttl_ms=60_000):
    claim = world.core.locks.claim(lock, b"", ttl_ms, 5_000_000, world.deadline(), lambda: None)
    world.pass_time(0.1)
    assert claim.is_acquired
    return claim


def refuse(world, text, error):
    """Refuse the writes whose keys contain ``text``."""

    def refusal(endpoint, request):
        keys = world.cluster.codec.decode_batch(request.payload).keys if writes(endpoint, request) else ()
        return error if any(text in key for key in keys) else None

    world.refuse = refusal


@pytest.fixture
def world():
    return World(FakeCluster(), limits=RouterLimits(batches_in_flight_max=2)).ready()


@pytest.mark.sweep
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_release_waits_for_a_refused_write(world, write, refusal):
    claim = acquire(world)
    refuse(world, b"late", REFUSALS[refusal])
    call = WRITES[write](world)
    world.pass_time(0.02)
    claim.release()
    world.pass_time(6)  # Longer than the claim's own timeout.
    assert world.cluster.stored(claim.key)
    refuse(world, b"late", None)
    world.pass_time(4)
    assert (call.done, call.error, claim.error, world.cluster.stored(claim.key)) == (True, None, None, None)


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("batches_ahead", [0, 2])
def test_a_release_follows_a_write_that_was_not_sent_yet(world, write, batches_ahead):
    claim = acquire(world)
    world.holding = True
    for _ in range(batches_ahead):
        world.put(b"{job}/ahead")
        world.pass_time(0.05)
    call = WRITES[write](world)
    claim.release()
    world.holding = False
    world.pass_time(1)
    assert (call.done, call.error) == (True, None)
    assert world.cluster.batches[-1].keys[0].endswith(claim.key)


def test_a_release_does_not_wait_for_a_later_write(world):
    claim = acquire(world)
    refuse(world, b"late", key_held())
    world.put(KEY)
    claim.release()
    world.pass_time(0.01)
    world.lose = lambda endpoint, request: writes(endpoint, request) and b"unanswered" in request.payload
    later = world.put(b"{job}/next", b"unanswered")
    refuse(world, b"late", None)
    world.pass_time(0.3)
    assert (world.cluster.stored(claim.key), later.sent, later.done) == (None, True, False)


def test_renewals_continue_while_a_release_waits(world):
    claim, other = acquire(world), acquire(world, b"{job}/other", ttl_ms=600)
    refuse(world, b"late", overloaded_error(1))
    world.put(KEY)
    claim.release()
    world.pass_time(3)
    assert (claim.is_released, other.holds(world.now_us)) == (False, True)


@pytest.mark.parametrize("write", ["put", "put_many", "batch", "add"])
def test_a_write_that_is_cancelled_during_the_release_cannot_land_after_it(world, write):
    claim = acquire(world)
    world.holding = True
    call = WRITES[write](world)
    claim.release()
    world.pass_time(0.01)
    (delayed,) = [each for each in world.outbox if writes(*each)]
    world.outbox.remove(delayed)
    world.core.cancel(call)
    world.holding = False
    while not claim.is_released:
        world.pass_time(0.1)
    world.cluster.answer(*delayed)
    assert (world.cluster.stored(claim.key), world.cluster.stored(KEY)) == (None, None)


def test_the_key_is_left_to_expire_if_a_write_outlasts_the_lease(world):
    claim = acquire(world, ttl_ms=1000)
    refuse(world, b"late", key_held())
    world.put(KEY)
    claim.release()
    world.pass_time(7)
    assert claim.is_released
    assert world.cluster.stored(claim.key)


@pytest.mark.parametrize(("release_seconds", "is_lost"), [(0.1, True), (2, False)])
def test_a_missing_key_proves_a_broken_lock_only_during_the_lease(world, release_seconds, is_lost):
    claim = acquire(world, ttl_ms=1000)
    world.delete(claim.key)
    world.settle()
    world.holding = True
    claim.release()
    world.pass_time(release_seconds)
    world.holding = False
    world.pass_time(3)
    assert (claim.is_released, isinstance(claim.error, LeaseLost)) == (True, is_lost)


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_release_that_waits_for_a_write_reports_a_broken_lock_meanwhile(world, is_broken):
    claim = acquire(world)
    world.delete(claim.key if is_broken else b"other")
    world.settle()
    refuse(world, b"late", key_held())
    world.put(KEY)
    claim.release()
    world.pass_time(0.5)
    assert (claim.is_in(Phase.DRAINING), isinstance(claim.error, LeaseLost)) == (True, is_broken)


@pytest.mark.parametrize(("write", "waits"), [("put", True), ("other shard", False)])
def test_a_write_from_before_the_acquisition_delays_the_release_only_in_the_same_shard(world, write, waits):
    refuse(world, b"late", key_held())
    WRITES[write](world)
    claim = acquire(world)
    claim.release()
    world.pass_time(0.5)
    assert claim.is_released is not waits


def test_a_failed_compound_write_does_not_make_the_release_wait_for_later_writes(world):
    claim, write = acquire(world), CompoundWrite(world.core.unqueued_writes)
    write.begin()
    claim.release()
    refuse(world, b"late", key_held())
    later = world.put(KEY)
    world.pass_time(0.1)
    write.has_failed = True
    write.end()
    world.pass_time(0.1)
    assert (claim.is_released, later.done) == (True, False)


def lose_later_write(world):
    """Begin a write to the lock's shard whose batch is never answered, and wait until it has timed out once."""
    world.lose = lambda endpoint, request: writes(endpoint, request) and b"unanswered" in request.payload
    later = world.put(b"{job}/next", b"unanswered", seconds=60)
    session = world.core.locks.lane_of(KEY).session
    unresolved = session.unresolved_batches
    while session.unresolved_batches == unresolved:
        assert not later.done
        world.pass_time(0.1)
    return later


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("has_abandoned_a_batch", [False, True])
def test_a_release_does_not_wait_for_a_later_write_that_is_lost(world, monkeypatch, write, has_abandoned_a_batch):
    if has_abandoned_a_batch:
        world.core.cancel(lose_later_write(world))
        world.pass_time(10)
    claim = acquire(world)
    refuse(world, b"late", key_held())
    with monkeypatch.context() as patch:  # The earlier write must outlast a lost attempt of the later one.
        patch.setattr(world, "deadline", lambda seconds=0: world.now_us + 60_000_000)
        earlier = WRITES[write](world)
    claim.release()
    world.pass_time(0.01)
    later = lose_later_write(world)
    refuse(world, b"late", None)
    world.pass_time(1)
    assert (earlier.done, earlier.error, later.done) == (True, None, False)
    assert world.cluster.stored(claim.key) is None


@pytest.mark.parametrize("write", ["put", "put_many", "batch", "add"])
def test_a_write_that_was_cancelled_before_the_release_cannot_land_after_it(world, write):
    claim = acquire(world)
    world.holding = True
    call = WRITES[write](world)
    world.pass_time(0.01)
    (delayed,) = [each for each in world.outbox if writes(*each)]
    world.outbox.remove(delayed)
    world.core.cancel(call)
    claim.release()
    world.holding = False
    while not claim.is_released:
        world.pass_time(0.1)
    world.cluster.answer(*delayed)
    assert (world.cluster.stored(claim.key), world.cluster.stored(KEY)) == (None, None)


@pytest.mark.parametrize("held_seconds", [0, 2])
def test_a_put_many_from_before_the_acquisition_stays_unrelated_when_it_is_divided(world, held_seconds):
    world.holding = True
    keys = [b"{%s}%d" % (in_other_shard(world), number) for number in range(2)]
    assert world.core.locks.lane_of(keys[0]) is not world.core.locks.lane_of(KEY)
    group = world.core.put_many(keys, [b"1", b"2"], world.deadline())
    world.settle()
    (delayed,) = [each for each in world.outbox if writes(*each)]
    world.outbox.remove(delayed)
    world.holding = False
    claim = acquire(world)
    refuse(world, b"late", key_held())
    world.deliver(*delayed)
    world.pass_time(held_seconds)
    claim.release()
    world.pass_time(0.1)
    assert (claim.is_released, group.done) == (True, False)


def calls_for_a_lock(shards, queued_puts):
    """Return the number of Python calls in an acquisition and its release, beside puts that wait in another shard."""
    world = World(FakeCluster(shards=shards), limits=RouterLimits(batches_in_flight_max=1)).ready()
    world.core.put_many([b"%d" % number for number in range(200)], [b""] * 200, world.deadline())
    acquire(world).release()
    world.pass_time(0.1)
    world.lose = lambda endpoint, request: writes(endpoint, request) and b"unanswered" in request.payload
    for _ in range(queued_puts):
        world.put(in_other_shard(world), b"unanswered")
    world.settle()
    events = []
    sys.setprofile(lambda frame, event, argument: events.append((event, frame.f_code.co_name)))
    try:
        claim = acquire(world)
        claim.release()
        world.pass_time(0.1)
    finally:
        sys.setprofile(None)
    assert claim.is_released
    return sum(event == "call" and name in ("collect_calls", "_program_calls") for event, name in events)


@pytest.mark.replaces_code
def test_the_search_for_earlier_writes_does_not_grow_with_idle_shards_or_unrelated_writes():
    assert 0 < calls_for_a_lock(shards=16, queued_puts=100) == calls_for_a_lock(shards=4, queued_puts=1)
