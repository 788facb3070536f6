"""Copies of one router share no ids, and the first call after a pause succeeds."""

from __future__ import annotations

from random import Random

import pytest

from shardraft.config import Limits
from shardraft.errors import Overloaded, Unavailable
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, PUT
from shardraft.requests import MapRequest, StatusRequest
from shardraft.requests.error_texts import KEY_HELD, Reason, with_reason
from shardraft_router.core import RouterLimits
from shardraft_router.core.machines.storage import MachineStorage
from shardraft_router.core.retired_sessions import UNCLOSED_PERIOD_US, UNCLOSED_SESSIONS_FEW, UNCLOSED_SESSIONS_MAX
from shardraft_router.core.routing.links import PAUSE_US
from tests.router.cluster import FakeCluster, World, at, never, writes

SILENCE = RouterLimits().silence_ms_max / 1000
KEYS = [b"key %d" % number for number in range(12)]


def put(world: World, value: bytes) -> None:
    call = world.put(b"key", value)
    world.pass_time(SILENCE + 0.5)
    assert (call.done, call.error) == (True, None)


def copies_of_one_router(cluster: FakeCluster, before=lambda world: None) -> list[World]:
    """Equal inputs give equal cores. Only their entropy differs afterwards."""
    copies = [World(cluster).ready() for _ in range(3)]
    for number, world in enumerate(copies):
        before(world)
        world.core.sessions.entropy = Random(100 + number).randbytes
    return copies


def cut_all(world: World) -> None:
    for endpoint in list(world.connected):
        world.cut(endpoint)


def forget_connections(world: World, resets: bool) -> None:
    """Drop all requests on the present connections, as a NAT does. New connections work."""
    forgotten = world.connected = dict.fromkeys(world.connected, "forgotten")

    def is_dropped(endpoint, request) -> bool:
        is_forgotten = forgotten[endpoint] is not None
        if is_forgotten and resets:
            world.cut(endpoint)
        return is_forgotten

    world.lose = is_dropped


def pause(world: World) -> None:
    world.now_us += PAUSE_US
    forget_connections(world, resets=False)


def jump_wall_clock(world: World) -> None:
    world.core.suspect_connections(world.now_us)
    forget_connections(world, resets=True)


def lose_next_reply(world: World) -> None:
    once = iter([True])
    world.lose_reply = lambda endpoint, request: (
        writes(endpoint, request) and bool(world.cluster.batches[-1].kinds) and next(once, False)
    )


def write_across_shards(world: World, value: bytes):
    return world.core.write_atomic([(PUT, key, value, ANY_REVISION) for key in KEYS], world.deadline())


@pytest.mark.parametrize("resume", [cut_all, pause, jump_wall_clock])
@pytest.mark.parametrize("has_written", [False, True])
def test_the_writes_of_all_copies_are_applied(resume, has_written) -> None:
    def write(world: World, value: bytes) -> None:
        write_across_shards(world, value)
        put(world, value)

    cluster = FakeCluster()
    for number, world in enumerate(copies_of_one_router(cluster, lambda each: has_written and write(each, b"first"))):
        resume(world)
        write(world, b"%d" % number)
        assert cluster.applied[b"%d" % number] == len(KEYS) + 1


def test_copies_of_a_disconnected_router_choose_their_ids_when_they_connect() -> None:
    cluster = FakeCluster()
    for number, world in enumerate(copies_of_one_router(cluster, cut_all)):
        put(world, b"%d" % number)
    assert cluster.applied == {b"0": 1, b"1": 1, b"2": 1}


def test_claims_differ_before_the_copies_have_noticed_anything() -> None:
    assert len({world.core.locks.fresh_key(b"{lock}") for world in copies_of_one_router(FakeCluster())}) == 3


def test_the_original_continues_after_a_copy_has_closed_its_session() -> None:
    cluster = FakeCluster(shards=1)
    original, copy, _ = copies_of_one_router(cluster, lambda world: put(world, b"first"))
    cut_all(copy)
    put(copy, b"copy")
    put(original, b"original")
    assert cluster.applied == {b"first": 1, b"copy": 1, b"original": 1}


@pytest.mark.parametrize("resume", [pause, jump_wall_clock])
def test_a_reply_from_before_the_pause_confirms_nothing(resume) -> None:
    world = World(FakeCluster(shards=1)).ready()
    world.holding = True
    world.read(b"key")
    world.settle()
    endpoint, request = world.outbox.pop()
    resume(world)
    world.core.received(endpoint, world.cluster.answer(endpoint, request), world.now_us)
    world.put(b"key")
    world.settle()
    assert {type(request) for _, request in world.outbox} == {MapRequest}


@pytest.mark.parametrize("pause_us", [PAUSE_US - 1, PAUSE_US])
def test_only_a_long_pause_costs_a_round_trip_and_a_live_connection_keeps_its_session(pause_us) -> None:
    world = World(FakeCluster(shards=1)).ready()
    world.put(b"key")
    world.settle()
    world.now_us, world.holding = world.now_us + pause_us, True
    world.put(b"key")
    world.settle()
    assert writes(*world.outbox[0]) == (pause_us < PAUSE_US)
    world.holding = False
    world.settle()
    assert [batch.sequence for batch in world.cluster.batches] == [0, 1]


FIRST_CALLS = {
    "put": lambda world: world.put(b"key"),
    "put_many": lambda world: world.core.put_many(KEYS, KEYS, world.deadline()),
    "batch across shards": lambda world: write_across_shards(world, b"value"),
    "read": lambda world: world.read(b"key"),
    "stale read": lambda world: world.read(b"key", stale=True),
    "status": lambda world: world.core.call_host(at(2), StatusRequest, world.deadline()),
}


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("first", FIRST_CALLS)
def test_after_an_idle_hour_all_calls_together_wait_for_silence_once(first, resets) -> None:
    world = World(FakeCluster(hosts=5, shards=5)).ready()
    for start in FIRST_CALLS.values():
        start(world)
    world.pass_time(1)
    world.now_us += 3_600_000_000
    world.cluster.expire_sessions()
    forget_connections(world, resets)
    seconds = 0.1 if resets else SILENCE + 0.1
    for start in [FIRST_CALLS[first], *FIRST_CALLS.values()]:
        call = start(world)
        world.pass_time(seconds)
        assert (call.done, call.error) == (True, None)
        seconds = 0.1


def test_a_call_to_a_host_that_died_during_the_pause_fails_once_reconnecting_has_failed() -> None:
    world = World(FakeCluster()).ready()
    world.unreachable.add(at(2))
    jump_wall_clock(world)
    call = FIRST_CALLS["status"](world)
    world.settle()
    world.refuse_connections()
    assert isinstance(call.error, Unavailable)


@pytest.mark.parametrize("loses_replies", [False, True])
def test_reconnecting_needs_no_second_session_at_the_shard(loses_replies) -> None:
    world = World(FakeCluster(shards=1, limits=Limits(sessions_max=1))).ready()
    for number in range(20):
        put(world, b"opens %d" % number)
        if loses_replies:
            lose_next_reply(world)
            put(world, b"retried %d" % number)
        else:
            cut_all(world)
    assert set(world.cluster.applied.values()) == {1}
    assert len({batch.session for batch in world.cluster.batches}) == 20
    world.settle()
    world.core.close_sessions(world.now_us)
    world.settle()
    assert len(world.cluster.machines[1].sessions) == 0


def test_connections_that_break_under_every_write_leave_few_sessions() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    for period in (1, 2):
        for number in range(20):
            lose_next_reply(world)
            put(world, b"%d %d" % (period, number))
        assert len(world.cluster.machines[1].sessions) == period * UNCLOSED_SESSIONS_FEW + 1
        world.now_us += UNCLOSED_PERIOD_US
    assert list(world.cluster.applied.values()) == [1] * 40


def remove_claim(world: World) -> None:
    world.core.tasks.spawn(world.core.locks.remove(b"claim", 60_000_000))


def delete_in_task(world: World) -> None:
    def steps():
        yield world.core.write(DELETE, b"old", b"", ANY_REVISION, world.now_us + 60_000_000)

    world.core.tasks.spawn(steps())


def delete_entries_of_machine(world: World) -> None:
    def steps():
        yield MachineStorage(world.core, None, 60_000_000)._delete(KEYS)

    world.core.tasks.spawn(steps())


@pytest.mark.parametrize("resume", [cut_all, pause])
@pytest.mark.parametrize("start", [remove_claim, delete_in_task, delete_entries_of_machine])
def test_copies_do_not_keep_the_session_of_an_interrupted_background_write(start, resume) -> None:
    def before(world):
        for number in range(UNCLOSED_SESSIONS_FEW):
            lose_next_reply(world)
            put(world, b"early %d" % number)
        world.lose = writes
        start(world)
        world.settle()
        world.lose = never

    cluster = FakeCluster(hosts=1, shards=1)
    copies = copies_of_one_router(cluster, before)
    for world in copies:
        resume(world)
        world.pass_time(2)
    for number, world in enumerate(copies):
        put(world, b"%d" % number)
    assert [cluster.applied[b"%d" % number] for number in range(3)] == [1, 1, 1]


def test_connections_that_break_under_every_background_write_leave_few_sessions() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    for _ in range(20):
        lose_next_reply(world)
        remove_claim(world)
        world.pass_time(SILENCE + 0.5)
        assert world.core.tasks.count == 0
    assert len(world.cluster.machines[1].sessions) <= UNCLOSED_SESSIONS_FEW + 2


def abandon_applied_writes(world: World, start, count: int) -> None:
    for _ in range(count):
        world.lose = lambda endpoint, request: writes(endpoint, request) and world.cluster.answer(endpoint, request)
        call = start(world)
        world.pass_time(0.2)
        assert call.error is not None
        world.lose = never
        cut_all(world)
        world.pass_time(0.5)


def put_briefly(world: World):
    return world.put(b"key", b"abandoned", seconds=0.1)


def write_briefly_across_shards(world: World):
    return world.core.write_atomic([(PUT, key, b"abandoned", ANY_REVISION) for key in KEYS], world.now_us + 100_000)


@pytest.mark.parametrize("start", [put_briefly, write_briefly_across_shards])
def test_abandoned_first_writes_leave_few_sessions(start) -> None:
    world = World(FakeCluster(hosts=1)).ready()
    abandon_applied_writes(world, start, 2 * UNCLOSED_SESSIONS_MAX)
    assert max(len(machine.sessions) for machine in world.cluster.machines.values()) == UNCLOSED_SESSIONS_MAX + 1
    call = start(world)
    world.settle()
    assert (call.done, call.error) == (True, None)


def test_opening_a_session_separately_follows_redirects() -> None:
    world = World(FakeCluster(shards=1)).ready()
    for number in range(2 * UNCLOSED_SESSIONS_MAX):
        abandon_applied_writes(world, put_briefly, 2)
        put(world, b"%d" % number)
    assert world.now_us < UNCLOSED_PERIOD_US
    assert len(world.cluster.machines[1].sessions) == UNCLOSED_SESSIONS_MAX + 1


def test_a_write_succeeds_although_another_connection_breaks_during_every_commit() -> None:
    world = World(FakeCluster(shards=1)).ready()
    world.cluster.leaders[1] = 1
    for _ in range(UNCLOSED_SESSIONS_MAX + 3):
        world.holding = True
        call = world.put(b"key")
        for _ in range(5):
            world.settle()
            requests, world.outbox = world.outbox, []
            world.cut(at(3))
            for endpoint, request in requests:
                world.deliver(endpoint, request)
        assert (call.done, call.error) == (True, None)
    assert len(world.cluster.machines[1].sessions) == 1


def test_abandoned_retries_of_blocked_writes_leave_few_sessions() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    held = with_reason(Reason.KEY_HELD, Overloaded(KEY_HELD, retry_after_ms=10))

    def reconnect_while_blocked(world: World):
        lose, refuse = world.lose, world.refuse
        world.lose, world.refuse = never, lambda endpoint, request: held if writes(endpoint, request) else None
        call = put_briefly(world)
        world.settle()
        cut_all(world)
        world.lose, world.refuse = lose, refuse
        return call

    abandon_applied_writes(world, reconnect_while_blocked, 2 * UNCLOSED_SESSIONS_MAX)
    put(world, b"last")
    assert len(world.cluster.machines[1].sessions) == UNCLOSED_SESSIONS_MAX + 1


def test_a_session_that_was_opened_separately_refuses_its_delayed_write_once_closed() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    abandon_applied_writes(world, put_briefly, UNCLOSED_SESSIONS_MAX)
    world.lose = lambda endpoint, request: (
        writes(endpoint, request) and world.batches_sent()[-1][1].kinds == bytes([PUT])
    )
    put_briefly(world)
    world.pass_time(0.2)
    delayed, world.lose = world.sent[-1], never
    cut_all(world)
    put(world, b"last")
    world.cluster.answer(*delayed)
    assert world.cluster.stored(b"key").value == b"last"


def abandon_a_write(world: World):
    """Return the request of a write that has timed out, and is delayed in a broken connection."""
    world.lose = writes
    world.put(b"key", b"delayed", seconds=0.1)
    world.pass_time(0.2)
    world.lose = never
    cut_all(world)
    return world.sent[-1]


@pytest.mark.parametrize("opens_session", [False, True])
def test_a_delayed_write_does_not_overwrite_one_of_the_next_session(opens_session) -> None:
    world = World(FakeCluster(shards=1)).ready()
    if not opens_session:
        put(world, b"first")
    delayed = abandon_a_write(world)
    put(world, b"last")
    world.cluster.answer(*delayed)
    assert world.cluster.stored(b"key").value == b"last"


def test_a_release_waits_until_the_shard_refuses_delayed_writes_of_a_retired_session() -> None:
    world = World(FakeCluster(hosts=1, shards=1)).ready()
    delayed = abandon_a_write(world)
    world.pass_time(0.1)
    world.holding = True
    world.core.tasks.spawn(world.core.locks.remove(b"claim", 1_000_000))
    world.settle()
    assert [batch.kinds[0] for _, batch in world.batches_sent()] == [PUT, KEEP]
    world.holding = False
    world.settle()
    assert world.cluster.batches[-1].kinds[0] == DELETE
    world.cluster.answer(*delayed)
    assert world.cluster.stored(b"key") is None
