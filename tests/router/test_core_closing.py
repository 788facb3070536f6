"""A closing router ends its sessions despite unanswered writes, and no write is applied twice."""

from __future__ import annotations

from itertools import permutations

import pytest

from shardraft.errors import DeadlineExceeded, NotLeader, Overloaded, SessionExpired
from shardraft.kv.commands import KEEP
from shardraft.requests import ErrorReply
from shardraft_router.core.routing.route import LONG_WAIT_MS
from tests.router.cluster import FakeCluster, World, at, writes

LEADER = at(1)


def start(*, is_open: bool) -> World:
    """Return a world that holds all further requests. With ``is_open``, the router has written once."""
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    if is_open:
        world.put(b"key", b"opens")
        world.settle()
    world.holding = True
    return world


def take_writes(world: World) -> list:
    world.settle()
    taken = [request for endpoint, request in world.outbox if writes(endpoint, request)]
    world.outbox = [each for each in world.outbox if not writes(*each)]
    return taken


def close(world: World) -> list:
    world.core.close_sessions(world.now_us, despite_writes=True)
    return take_writes(world)


def sessions(world: World) -> int:
    return len(world.cluster.machines[1].sessions)


def retry(world: World, request, failure: str) -> list:
    """Make the outcome of ``request`` unknown, and return its next attempt."""
    if failure == "connection":
        world.cut(LEADER)
    else:
        error = NotLeader(leader=1, applied="unknown")
        world.core.received(LEADER, ErrorReply(request.request_id, error), world.now_us)
    world.pass_time(0.5)
    return take_writes(world)


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_session_ends_behind_its_unanswered_write(is_open, is_cancelled) -> None:
    world = start(is_open=is_open)
    call = world.put(b"key", b"last")
    requests = take_writes(world)
    if is_cancelled:
        world.core.cancel(call)
    for request in requests + close(world):
        world.deliver(LEADER, request)
    assert (sessions(world), world.cluster.applied[b"last"], call.error) == (0, 1, None)


def test_a_session_ends_after_its_first_write_has_timed_out_at_the_leader() -> None:
    world = start(is_open=False)
    call = world.put(b"key", b"last", seconds=0.1)
    (request,) = take_writes(world)
    world.pass_time(0.2)
    error = DeadlineExceeded("not committed yet", applied="unknown")
    world.core.received(LEADER, ErrorReply(request.request_id, error), world.now_us)
    for each in (request, *close(world)):
        world.cluster.answer(LEADER, each)
    assert (sessions(world), world.cluster.applied[b"last"], call.error.applied) == (0, 1, "unknown")


def test_a_session_ends_although_its_only_write_was_not_applied() -> None:
    """An entry opens its session even if it meets a held key, and then waits at the leader until its timeout."""
    world = start(is_open=False)
    call = world.put(b"key", b"held", seconds=0.1)
    (request,) = take_writes(world)
    world.cluster.machines[1].sessions.admit(world.batches_sent()[-1][1], 0)
    world.pass_time(0.2)
    world.core.received(LEADER, ErrorReply(request.request_id, DeadlineExceeded("held")), world.now_us)
    assert (sessions(world), call.done) == (1, True)
    for each in close(world):
        world.deliver(LEADER, each)
    assert sessions(world) == 0


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("failure", ["connection", "leader"])
@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_a_delayed_duplicate_is_not_applied_twice(is_open, failure, order) -> None:
    world = start(is_open=is_open)
    world.put(b"key", b"last")
    (first,) = take_writes(world)
    (second,) = retry(world, first, failure)
    closing = close(world)
    for index in order:
        for request in ([first], [second], closing)[index]:
            world.cluster.answer(LEADER, request)
    assert world.cluster.applied[b"last"] <= 1
    assert sessions(world) == (0 if is_open else 1)


def test_a_session_stays_open_if_another_batch_could_reopen_it_for_a_duplicate() -> None:
    world = start(is_open=False)
    opening = []
    for value in (b"answered", b"delayed", b"finds the leader"):
        world.put(value, value)
        opening += take_writes(world)
    world.deliver(LEADER, opening[0])
    world.put(b"key", b"last")
    (first,) = take_writes(world)
    assert retry(world, first, "leader") == []  # Only one batch looks for the leader.
    world.deliver(LEADER, opening[2])
    (second,) = take_writes(world)
    for request in (first, *close(world), opening[1], second):
        world.cluster.answer(LEADER, request)
    assert (sessions(world), world.cluster.applied[b"last"]) == (1, 1)


@pytest.mark.parametrize("failure", ["connection", "leader"])
def test_a_write_with_an_unknown_outcome_is_not_retried_after_its_session_has_ended(failure) -> None:
    world = start(is_open=False)
    call = world.put(b"key", b"last")
    (first,) = take_writes(world)
    for request in (first, *close(world)):
        world.cluster.answer(LEADER, request)
    assert retry(world, first, failure) == []
    assert isinstance(call.error, SessionExpired)
    assert (call.error.applied, world.cluster.applied[b"last"]) == ("unknown", 1)


def test_a_write_that_the_end_of_its_session_overtakes_takes_a_new_session() -> None:
    world = start(is_open=True)
    call = world.put(b"key", b"last")
    requests = take_writes(world)
    for request in close(world) + requests:
        world.deliver(LEADER, request)
    world.holding = False
    world.settle()
    assert (call.done, call.error, world.cluster.applied[b"last"]) == (True, None, 1)


def test_paused_writes_open_no_new_session_until_they_resume() -> None:
    world = start(is_open=True)
    world.holding = False
    call = world.put(b"key", b"queued")
    world.core.pause_writes()
    close(world)
    assert (sessions(world), call.sent) == (0, False)
    world.core.resume_writes()
    world.settle()
    assert (call.done, call.error) == (True, None)


def test_a_locks_release_still_waits_for_a_write_of_an_ended_session() -> None:
    world = start(is_open=False)
    call = world.put(b"key", b"delayed")
    (delayed,) = take_writes(world)
    world.core.cancel(call)
    close(world)
    world.cut(LEADER)
    world.holding = False
    world.core.tasks.spawn(world.core.locks.remove(b"key", 10_000_000))
    world.pass_time(1)
    assert bytes([KEEP]) in [batch.kinds for batch in world.cluster.batches]
    world.cluster.answer(LEADER, delayed)
    assert world.cluster.stored(b"key") is None


def test_a_late_end_of_a_session_does_not_undo_the_barrier_of_a_release() -> None:
    world = start(is_open=False)
    claim = world.core.locks.claim(b"lock", b"", 60_000, 5_000_000, world.deadline(), lambda: None)
    (put,) = take_writes(world)
    world.deliver(LEADER, put)
    world.outbox.clear()  # The fake cluster answers no lock query.
    world.deliver(LEADER, *close(world))
    call = world.put(b"key", b"delayed")
    (delayed,) = take_writes(world)
    world.core.cancel(call)
    closing = close(world)
    claim.release()
    world.cut(LEADER)
    world.holding = False
    world.pass_time(1)
    for request in (*closing, delayed):
        world.cluster.answer(LEADER, request)
    assert (claim.is_released, world.cluster.applied[b"delayed"]) == (True, 0)


@pytest.mark.parametrize("is_closing", [False, True])
def test_only_a_closing_router_ends_the_session_of_a_claims_unanswered_put(is_closing) -> None:
    world = start(is_open=False)
    world.core.locks.claim(b"lock", b"", 60_000, 5_000_000, world.deadline(), lambda: None)
    take_writes(world)
    assert len(world.core.close_sessions(world.now_us, despite_writes=True, is_closing=is_closing)) == is_closing


def start_three_hosts() -> World:
    world = World(FakeCluster(hosts=3, shards=1)).ready()
    world.put(b"key", b"opens")
    world.settle()
    return world


@pytest.mark.parametrize(
    "error", [DeadlineExceeded("slow", applied="unknown"), Overloaded("no disk space", retry_after_ms=LONG_WAIT_MS)]
)
@pytest.mark.parametrize("failures", [1, 2])
def test_a_session_ends_at_a_leader_that_the_router_has_left_after_a_failure(error, failures) -> None:
    world = start_three_hosts()
    world.holding = True
    for _ in range(failures):
        call = world.put(b"key", b"fails")
        world.settle()
        while not (writes(*(sent := world.outbox.pop(0))) and sent[0] == LEADER):
            world.deliver(*sent)
            world.settle()
        world.core.cancel(call)
        world.core.received(LEADER, ErrorReply(sent[1].request_id, error), world.now_us)
        world.pass_time(2)
    world.holding = False
    world.core.close_sessions(world.now_us)
    world.settle()
    assert sessions(world) == 0


@pytest.mark.parametrize("former", ["follows", "is silent", "is down"])
def test_a_session_ends_at_a_new_leader_without_a_redirect(former) -> None:
    world = start_three_hosts()
    world.cluster.lead(3)
    if former == "is down":
        world.kill(LEADER)
    world.lose = lambda endpoint, _: former == "is silent" and endpoint == LEADER
    (calls,) = world.core.close_sessions(world.now_us)
    world.settle()
    assert [call.endpoint for call in calls if call.reply is not None] == [at(3)]
    assert sessions(world) == 0
    assert world.core.follow_redirect(calls) is None


@pytest.mark.parametrize("leader", [0, 3])
def test_the_end_of_a_session_follows_a_redirect_to_a_leader_that_is_not_connected(leader) -> None:
    world = start_three_hosts()
    world.pass_time(30)
    assert list(world.connected) == [LEADER]
    world.cluster.lead(leader)
    (calls,) = world.core.close_sessions(world.now_us)
    world.settle()
    redirected = world.core.follow_redirect(calls)
    world.settle()
    assert (redirected is not None, sessions(world)) == ((True, 0) if leader else (False, 1))
