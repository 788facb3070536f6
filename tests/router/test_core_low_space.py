"""While a shard refuses puts for lack of space, the router's renewals and deletes still succeed."""

import pytest

from shardraft.errors import NotLeader, Overloaded, Unavailable
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, PUT
from shardraft.requests.locks import LockRequest
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Terms
from shardraft_router.core.locks.repeatable import RepeatableClaim
from tests.router.cluster import FakeCluster, World, at, writes
from tests.router.test_core_releases import KEY, WRITES, acquire

NO_SPACE = Overloaded("host 1 takes deletes only", retry_after_ms=1000)


@pytest.fixture
def world():
    return World(FakeCluster(shards=1), limits=RouterLimits(batches_in_flight_max=1, session_window_max=8)).ready()


def refuse_puts(world, error=NO_SPACE):
    """Make the leader refuse each batch with a put. Returns a list that collects those batches."""
    refused = []

    def refusal(endpoint, request):
        if writes(endpoint, request) and endpoint == at(1):
            batch = world.cluster.codec.decode_batch(request.payload)
            if set(batch.kinds) - {DELETE, KEEP}:
                refused.append(batch)
                return error
        return None

    world.refuse = refusal
    return refused


def write(world, kind, key, is_atomic):
    value = key if kind == PUT else b""
    if is_atomic:
        return world.core.write_atomic([(kind, key, value, ANY_REVISION)], world.deadline())
    return world.core.write(kind, key, value, ANY_REVISION, world.deadline())


@pytest.mark.parametrize("kind", ["put", "put_many", "batch", "add"])
def test_renewals_and_deletes_pass_refused_puts_which_are_retried_once_a_second(world, kind):
    claim, refused, puts = acquire(world, ttl_ms=600), refuse_puts(world), []
    for number in range(15):
        puts.append(WRITES[kind](world))
        world.core.locks.claim(b"%d" % number, b"", 60_000, 5_000_000, 0, lambda: None)
        deletes = [write(world, DELETE, b"junk", is_atomic) for is_atomic in (False, True)]
        world.pass_time(0.2)
        assert [(each.done, each.error) for each in deletes] == [(True, None)] * 2
    assert claim.holds(world.now_us)
    assert len(refused) <= 2 * 3, "each second has one batch of claims and one of other puts"
    refuse_puts(world, None)
    world.pass_time(1.1)
    assert {(each.done, each.error) for each in puts} == {(True, None)}


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_refused_batch_that_may_have_been_applied_applies_once_and_delays_no_delete(world, is_atomic):
    world.holding = True
    put, delete = write(world, PUT, b"once", is_atomic), write(world, DELETE, b"junk", is_atomic)
    world.settle()
    (sent,), world.outbox = world.outbox, []
    world.cluster.answer(*sent)
    refuse_puts(world, Unavailable("the leader has stepped down", applied="unknown"))
    world.deliver(*sent)
    refuse_puts(world)
    world.holding = False
    for _ in range(20):  # More batches than the session's window.
        world.pass_time(0.2)
        assert (delete.done, delete.error, put.done) == (True, None, False)
        delete = world.delete(b"junk")
    refuse_puts(world, None)
    world.pass_time(1.1)
    assert (put.done, put.error, world.cluster.applied[b"once"]) == (True, None, 1)


def test_a_release_follows_a_refused_put(world):
    claim = acquire(world)
    refuse_puts(world)
    world.put(KEY)
    world.pass_time(0.1)
    claim.release()
    world.pass_time(3)
    assert world.cluster.stored(claim.key)
    refuse_puts(world, None)
    world.pass_time(2)
    assert (bool(world.cluster.stored(KEY)), world.cluster.stored(claim.key)) == (True, None)


@pytest.mark.parametrize("seconds", [0.5, 1.2])
def test_the_timeout_of_a_put_names_the_lack_of_space(world, seconds):
    refuse_puts(world)
    sent = world.put(KEY, seconds=seconds)
    world.settle()
    unsent = [world.put(KEY, seconds=seconds), world.core.additions.add(KEY, 1, 0, world.deadline(0.5))]
    world.cluster.lead(0)
    refuse_puts(world, None)
    world.pass_time(2)
    assert [(each.error.applied, each.error.__cause__) for each in (sent, *unsent)] == [("no", NO_SPACE)] * 3


@pytest.mark.parametrize("call", [World.put, World.read])
@pytest.mark.parametrize("first", [Unavailable("the disk hangs"), NotLeader()])
def test_a_timeout_names_a_missing_leader_only_if_nothing_better_is_known(world, call, first):
    errors = [first]
    world.cluster.lead(0)
    world.refuse = lambda endpoint, request: errors.pop() if errors else None
    made = call(world, KEY, seconds=1)
    world.pass_time(2)
    assert type(made.error.__cause__) is type(first)


def test_refused_puts_keep_their_order():
    world, puts = World(FakeCluster(shards=1)).ready(), []
    world.holding = True
    for _ in range(3):
        puts.append(world.put(KEY))
        world.pass_time(0.05)
    refuse_puts(world)
    world.holding = False
    world.settle()
    puts.append(world.put(KEY))
    refuse_puts(world, None)
    world.pass_time(2)
    assert [each.revision for each in puts] == [1, 2, 3, 4]


def test_an_attempt_with_an_id_is_withdrawn_although_its_marker_is_refused(world):
    acquire(world)
    world.lose = lambda endpoint, request: isinstance(request, LockRequest) and not attempt.is_ended
    attempt = RepeatableClaim(world.core.locks, Terms(b"{job}", b"", 60_000, 10**6, world.deadline()), list, b"id")
    world.pass_time(0.1)
    refuse_puts(world)
    attempt.release()
    world.pass_time(4)
    assert world.cluster.stored(attempt.key)
    world.pass_time(2)
    assert world.cluster.stored(attempt.key) is None
