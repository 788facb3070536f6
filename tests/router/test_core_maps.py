"""How the core fetches the shard map, and what happens to calls in flight when the map changes."""

from __future__ import annotations

import attrs
import pytest

from shardraft.errors import Conflict, Unavailable, WrongShard
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import (
    ClientRequest,
    Consistency,
    MapRequest,
    ReadRequest,
    StatusReply,
    StatusRequest,
    WriteReply,
    WriteRequest,
)
from shardraft.shards.shard_map import HostAddress
from shardraft.types import Membership
from shardraft_router.core import RouterLimits
from shardraft_router.core.routing.holds import UNUSED_US_MAX
from shardraft_router.core.routing.links import NEXT_SEED_US, SEED_LAG_US_MAX
from shardraft_router.core.routing.maps import LAG_TIMER_US
from tests.router.cluster import FakeCluster, World, at, learner_at, writes

MIDDLE = b"\x00\x08"
KEYS = [b"key %d" % number for number in range(32)]


def world(cluster: FakeCluster | None = None, **limits: int) -> World:
    return World(cluster or FakeCluster(shards=1), limits=RouterLimits(**limits)).ready()


def puts(*items: tuple[bytes, bytes]) -> list[tuple[int, bytes, bytes, int]]:
    return [(PUT, key, value, ANY_REVISION) for key, value in items]


def count_map_requests(seen: World) -> list[str]:
    """Return a list to which the endpoint of each later map request is appended."""
    asked: list[str] = []

    def record(endpoint: str, request: ClientRequest) -> bool:
        if isinstance(request, MapRequest):
            asked.append(endpoint)
        return False

    seen.lose = record
    return asked


# --- fetching the map


def test_calls_made_before_the_map_is_known_wait_for_it() -> None:
    seen = World(FakeCluster(shards=4))
    put = seen.put(b"key", b"value")
    many = seen.core.put_many(KEYS, KEYS, seen.deadline())
    atomic = seen.core.write_atomic(puts((b"{t}a", b"1"), (b"{t}b", b"2")), seen.deadline())
    seen.settle()
    assert all(call.done and call.error is None for call in (put, many, atomic))
    seen = World(seen.cluster)
    get, group = seen.read(b"key"), seen.core.read_many(KEYS, Consistency.LINEARIZABLE, seen.deadline())
    seen.settle()
    assert get.values == [b"value"]
    assert group.found() == {key: key for key in KEYS}


def test_one_endpoint_is_enough_to_know_all_hosts() -> None:
    seen = World(FakeCluster(shards=3), endpoints=[at(2)]).ready()
    assert seen.wanted == (at(1), at(2), at(3))


def test_an_unreachable_endpoint_does_not_prevent_using_the_others() -> None:
    seen = World(FakeCluster(shards=1), endpoints=["nowhere:1", at(2)])
    seen.unreachable.add("nowhere:1")
    call = seen.put(b"key")
    seen.pass_time(NEXT_SEED_US / 1e6)
    assert call.done
    seen.refuse_connections()
    assert "nowhere:1" not in seen.wanted


def test_an_endpoint_that_is_a_known_host_under_another_name_is_connected_to_once() -> None:
    cluster = FakeCluster(shards=1)
    cluster.host_of = lambda endpoint: (1, 0) if endpoint == "localhost:7000" else (int(endpoint[1]), 0)  # type: ignore[method-assign]
    seen = World(cluster, endpoints=["localhost:7000"]).ready()
    assert set(seen.wanted) == {"localhost:7000", at(2), at(3)}
    call = seen.put(b"key")
    seen.settle()
    assert call.done
    assert [endpoint for endpoint, _ in seen.sent] == ["localhost:7000"]
    seen.kill("localhost:7000")
    seen.settle()
    assert at(1) in seen.connected


def test_a_host_of_another_cluster_is_dropped() -> None:
    ours, theirs = FakeCluster(shards=1), FakeCluster(shards=1)
    theirs.shard_map = attrs.evolve(theirs.shard_map, cluster_id=b"another cluster!")
    seen = world(ours)
    answer = theirs.answer(at(2), MapRequest(99))
    seen.cut(at(2))
    seen.core.host_connected(at(2), 2, 0, seen.now_us)
    seen.connected[at(2)] = None
    seen.core.flush(seen.now_us)
    ((endpoint, request),) = seen.core.take().requests
    seen.core.received(endpoint, attrs.evolve(answer, request_id=request.request_id), seen.now_us)
    assert seen.core.take().drops == [at(2)]


def test_a_host_at_another_hosts_endpoint_does_not_cause_a_retry_storm() -> None:
    cluster = FakeCluster(shards=1)
    cluster.lead(1)
    true_host_of = cluster.host_of
    cluster.host_of = lambda endpoint: (2, 0) if endpoint == at(1) else true_host_of(endpoint)  # type: ignore[method-assign]
    seen = World(cluster, endpoints=[at(3)]).ready()
    seen.put(b"key", seconds=1)
    seen.pass_time(2)
    assert len(seen.batches_sent()) < 50


# --- map changes


def test_a_wrong_shard_error_fetches_the_newer_map_once() -> None:
    cluster = FakeCluster(shards=2)
    seen = world(cluster)
    cluster.split(2, 3, b"\x00\x0c")
    cluster.leaders[3] = 3
    asked = count_map_requests(seen)
    calls = [seen.put(key) for key in KEYS]
    seen.pass_time(1)
    assert all(call.done and call.error is None for call in calls)
    assert seen.core.shard_map == cluster.shard_map
    assert len(asked) == 1


def test_after_a_split_operations_keep_their_identity_and_apply_once() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    losses = iter([True])
    seen.lose_reply = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    calls = [seen.put(key, key) for key in KEYS]
    seen.core.flush(seen.now_us)
    for endpoint, request in seen.core.take().requests:
        seen.deliver(endpoint, request)  # The batch is applied before the split, and the reply is lost.
    cluster.split(1, 2, MIDDLE)
    seen.pass_time(2)
    assert all(call.done and call.error is None for call in calls)
    assert set(cluster.applied.values()) == {1}
    assert len(cluster.applied) == len(KEYS)
    assert sorted(call.revision for call in calls) == list(range(1, len(KEYS) + 1))


def test_the_part_of_a_batch_resent_after_a_split_keeps_its_sequence_and_positions() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    calls = [seen.put(key, key) for key in KEYS]
    cluster.split(1, 2, MIDDLE)
    seen.pass_time(1)
    whole, piece = cluster.batches
    assert all(call.done and call.error is None for call in calls)
    assert (piece.session, piece.sequence) == (whole.session, whole.sequence)
    assert piece.keys == tuple(whole.keys[position] for position in piece.positions)
    assert set(cluster.applied.values()) == {1}


def test_a_child_shard_without_the_session_accepts_writes_that_were_not_applied() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    cluster.split(1, 2, MIDDLE)
    calls = [seen.put(key, key) for key in KEYS]
    seen.pass_time(1)
    assert [call.error for call in calls] == [None] * len(KEYS)
    assert set(cluster.applied.values()) == {1}
    more = [seen.put(key, b"again " + key) for key in KEYS]
    seen.pass_time(1)
    assert [call.error for call in more] == [None] * len(KEYS)


def test_all_calls_complete_when_their_shard_is_replaced_in_the_map() -> None:
    cluster = FakeCluster(shards=2)
    seen = world(cluster)
    seen.holding = True
    in_flight = [seen.put(key, key) for key in KEYS]
    seen.settle()
    # Shard 2 becomes shard 9 with everything in it.
    old = cluster.shard_map
    renamed = tuple(attrs.evolve(shard, shard=9 if shard.shard == 2 else shard.shard) for shard in old.shards)
    cluster.shard_map = attrs.evolve(old, epoch=2, shards=renamed)
    cluster.machines[9] = cluster.machines.pop(2)
    cluster.leaders[9] = cluster.leaders.pop(2)
    waiting = [seen.put(key, b"later " + key) for key in KEYS]
    reads = [seen.read(key) for key in KEYS]
    seen.holding = False
    seen.pass_time(2)
    assert all(call.done and call.error is None for call in [*in_flight, *waiting, *reads])
    assert set(cluster.applied.values()) == {1}


def test_an_atomic_batch_whose_keys_move_to_the_child_shard_is_applied_there() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    high = next(key for key in KEYS if cluster.shard_map.locate(key)[1] >= MIDDLE)
    moved = seen.core.write_atomic(puts((high, b"1"), (high, b"2")), seen.deadline())
    cluster.split(1, 2, MIDDLE)
    seen.pass_time(1)
    assert moved.error is None
    assert cluster.applied == {b"1": 1, b"2": 1}


def test_a_conflict_in_a_mixed_result_goes_to_its_own_call() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    low = [key for key in KEYS if cluster.shard_map.locate(key)[1] < MIDDLE]
    high = next(key for key in KEYS if key not in low)
    cluster.split(1, 2, MIDDLE)
    calls = [seen.put(low[0], condition=5), seen.put(high, b"moved"), seen.put(low[1], condition=6), seen.put(low[2])]
    seen.pass_time(1)
    assert [type(call.error) for call in calls] == [Conflict, type(None), Conflict, type(None)]


def test_reads_are_regrouped_by_shard_after_a_split() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    for key in KEYS:
        seen.put(key, key)
    seen.settle()
    cluster.split(1, 2, MIDDLE)
    group = seen.core.read_many(KEYS, Consistency.LINEARIZABLE, seen.deadline())
    seen.pass_time(1)
    assert group.found() == {key: key for key in KEYS}
    assert len({request.shard for _, request in seen.sent if isinstance(request, ReadRequest)}) == 2


def test_map_requests_back_off_while_the_map_does_not_resolve_the_error() -> None:
    seen = world()
    seen.refuse = lambda endpoint, request: WrongShard() if isinstance(request, WriteRequest) else None
    asked = count_map_requests(seen)
    call = seen.put(b"key", seconds=3)
    seen.pass_time(4)
    assert call.error is not None
    assert call.error.applied == "no"
    assert 5 <= len(asked) <= 40


def test_a_new_host_in_a_new_map_is_connected_to() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    old = cluster.shard_map
    cluster.shard_map = attrs.evolve(old, epoch=2, hosts=(*old.hosts, HostAddress(4, at(4))))
    refusals = iter([WrongShard()])
    seen.refuse = lambda endpoint, request: next(refusals, None) if isinstance(request, WriteRequest) else None
    seen.put(b"key")
    seen.pass_time(1)
    assert at(4) in seen.connected


def test_the_periodic_map_refresh_finds_a_host_that_joined() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster, map_refresh_ms=1_000)
    asked = count_map_requests(seen)
    cluster.shard_map = attrs.evolve(cluster.shard_map, hosts=(*cluster.shard_map.hosts, HostAddress(4, at(4))))
    for _ in range(30):
        seen.put(b"key")
        seen.pass_time(0.1)
    assert len(asked) in (3, 4), "the fourth is of the new host, since every host is asked when it is connected"
    assert at(4) in seen.connected


def test_an_idle_router_does_not_refresh_the_map() -> None:
    seen = world(map_refresh_ms=1_000)
    asked = count_map_requests(seen)
    seen.pass_time(4)  # After a longer pause, map requests would also confirm the connections.
    assert asked == []
    seen.put(b"key")
    seen.settle()
    assert len(asked) == 1


def test_a_leader_that_is_missing_from_the_map_is_found_within_the_same_epoch() -> None:
    """Hosts can join and voters can change without a new epoch, because no key changes its shard."""
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    old = cluster.shard_map
    moved = attrs.evolve(old.shards[0], membership=Membership.of({2: 2, 3: 3, 4: 4}), membership_index=9)
    cluster.shard_map = attrs.evolve(old, hosts=(*old.hosts, HostAddress(4, at(4))), shards=(moved,))
    cluster.lead(4)
    call = seen.put(b"key")
    seen.pass_time(1)
    assert call.done
    assert call.error is None
    assert seen.sent[-1][0] == at(4)
    assert seen.core.shard_map == cluster.shard_map
    assert not any(isinstance(request, MapRequest) for _, request in seen.outbox)


def test_an_older_configuration_of_the_same_epoch_changes_nothing() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    old = cluster.shard_map
    moved = attrs.evolve(old.shards[0], membership=Membership.of({1: 1, 2: 2}), membership_index=9)
    cluster.shard_map = attrs.evolve(old, shards=(moved,))
    seen.cut(at(1))
    seen.pass_time(1)
    assert seen.core.shard_map == cluster.shard_map
    newest, cluster.shard_map = cluster.shard_map, old
    seen.cut(at(2))
    seen.pass_time(1)
    assert seen.core.shard_map == newest


# --- requests to a specific host


def test_a_request_to_a_specific_host_never_fails_over_to_another() -> None:
    seen = world(FakeCluster(shards=2, learners={21: 2}))
    seen.kill(at(3))
    endpoints = [at(1), at(2), at(3), learner_at(21), "nowhere:1"]
    seen.unreachable.add("nowhere:1")
    calls = [seen.core.call_host(endpoint, StatusRequest, seen.deadline()) for endpoint in endpoints]
    seen.settle()
    seen.refuse_connections()
    assert all(call.done for call in calls)
    replies = [call.reply.host if isinstance(call.reply, StatusReply) else None for call in calls]
    assert replies == [1, 2, None, 21, None]
    assert [type(call.error) for call in calls] == [type(None), type(None), Unavailable, type(None), Unavailable]


def test_the_connection_to_a_learner_is_released_after_a_status_request() -> None:
    seen = world(FakeCluster(shards=1, learners={21: 2}))
    call = seen.core.call_host(learner_at(21), StatusRequest, seen.deadline())
    seen.settle()
    assert call.done
    assert learner_at(21) in seen.connected
    seen.pass_time(2 * UNUSED_US_MAX / 1e6)
    assert learner_at(21) not in seen.wanted


def test_a_connection_stays_open_until_its_last_pin_ends() -> None:
    seen = world(FakeCluster(shards=1, learners={21: 2}))
    seen.core.pin(at(1))  # A router never closes its last connection.
    seen.core.pin(learner_at(21))
    seen.core.pin(learner_at(21))
    for is_open in True, False:
        seen.core.unpin(learner_at(21))
        seen.pass_time(2 * UNUSED_US_MAX / 1e6)
        assert (learner_at(21) in seen.connected) == is_open


def test_an_unanswered_status_request_times_out() -> None:
    seen = world()
    seen.lose = lambda endpoint, request: isinstance(request, StatusRequest)
    call = seen.core.call_host(at(1), StatusRequest, seen.deadline(1))
    seen.pass_time(2)
    assert call.error is not None
    assert call.error.applied == "no"


@pytest.mark.parametrize("shards", [1, 4])
def test_the_same_inputs_give_the_same_requests(shards: int) -> None:
    def run() -> list[tuple[str, ClientRequest]]:
        seen = world(FakeCluster(shards=shards, learners={11: 1, 21: 2}))
        for number, key in enumerate(KEYS):
            seen.put(key)
            seen.read(key, stale=number % 2 == 0)
            if number == 10:
                seen.kill(at(1))
                seen.cluster.lead(2)
            seen.pass_time(0.05)
        return seen.sent

    first = run()
    assert first == run()
    assert len({id(request) for _, request in first}) > len(KEYS)


def test_a_reply_to_a_request_sent_under_an_older_map_is_accepted() -> None:
    cluster = FakeCluster(shards=1)
    seen = world(cluster)
    seen.holding = True
    call = seen.put(KEYS[0], b"once")
    seen.settle()
    (sent,) = seen.outbox
    seen.outbox = []
    reply = cluster.answer(*sent)
    cluster.split(1, 2, MIDDLE)
    seen.holding = False
    seen.refuse = lambda endpoint, request: (
        WrongShard() if isinstance(request, ReadRequest) and request.epoch == 1 else None
    )
    seen.read(KEYS[1])
    seen.pass_time(1)
    assert seen.core.shard_map == cluster.shard_map
    assert isinstance(reply, WriteReply)
    seen.core.received(sent[0], reply, seen.now_us)
    seen.settle()
    assert call.error is None
    assert cluster.applied == {b"once": 1}


@pytest.mark.parametrize(("turn_us", "dials"), [(LAG_TIMER_US, 3), (100_000, 1)])
def test_the_lag_of_a_busy_program_does_not_make_it_dial_more_seeds(turn_us: int, dials: int) -> None:
    core, wanted = World(FakeCluster(shards=1), endpoints=[f"seed:{port}" for port in range(1, 9)]).core, set()
    for now_us in range(1_000_000, 1_550_000, turn_us):
        core.tick(now_us)
        core.flush(now_us)
        wanted.update(core.take().wanted or ())
    assert len(wanted) == dials
    for now_us in range(1_600_000, 1_700_000 + SEED_LAG_US_MAX, turn_us):
        core.tick(now_us)
        core.flush(now_us)
        wanted.update(core.take().wanted or ())
    assert len(wanted) > dials, "a silent seed must not hold up a busy program forever"
