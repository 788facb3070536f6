"""How the core finds the leader and retries unanswered requests."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.errors import (
    Conflict,
    DeadlineExceeded,
    NotLeader,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    ShardraftError,
    Unavailable,
    Unreachable,
)
from shardraft.kv.commands import BatchResult
from shardraft.requests import ClientRequest, ErrorReply, MapRequest, ReadReply, WriteReply, WriteRequest
from shardraft_router.core import RouterLimits
from tests.router.cluster import FakeCluster, World, at, writes


def world(leader: int = 1, **limits: int) -> World:
    cluster = FakeCluster(shards=1)
    cluster.lead(leader)
    return World(cluster, limits=RouterLimits(**limits)).ready()


def targets(seen: World) -> list[str]:
    return [endpoint for endpoint, _ in seen.batches_sent()]


def test_a_lost_reply_is_fetched_by_sending_the_same_bytes_again() -> None:
    seen = world()
    losses = iter([True])
    seen.lose_reply = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    call = seen.put(b"key", b"once")
    seen.pass_time(1)
    payloads = {request.payload for _, request in seen.sent if isinstance(request, WriteRequest)}
    assert call.error is None
    assert call.revision == 1
    assert len(targets(seen)) > 1
    assert len(payloads) == 1
    assert seen.cluster.applied == {b"once": 1}


def test_a_leader_hint_is_followed_immediately() -> None:
    seen = world(leader=3)
    call = seen.put(b"key")
    seen.settle()
    assert call.done
    assert targets(seen) == [at(1), at(3)]


@pytest.mark.parametrize("seconds", [0.1, 2])
def test_a_timeout_at_the_leader_does_not_name_the_redirect_as_its_cause(seconds) -> None:
    seen = world(leader=3)
    seen.lose = lambda endpoint, request: writes(endpoint, request) and endpoint == at(3)
    call = seen.put(b"key", seconds=seconds)
    seen.pass_time(seconds + 0.1)
    assert targets(seen)[-2:] == [at(1), at(3)]
    assert (type(call.error), call.error.applied) == (DeadlineExceeded, "unknown")
    assert "not the leader" not in str(call.error)


CALLS_TO_THE_LEADER = {
    "put": lambda seen, seconds: seen.put(b"key", seconds=seconds),
    "read": lambda seen, seconds: seen.read(b"key", seconds=seconds),
    "add": lambda seen, seconds: seen.core.additions.add(b"n", 1, 0, seen.deadline(seconds)),
    "snapshot": lambda seen, seconds: seen.core.read_snapshot([b"a", b"b"], seen.deadline(seconds)),
}


def without_its_leader() -> World:
    cluster = FakeCluster(shards=1)
    cluster.lead(3)
    seen = World(cluster).ready()
    seen.kill(at(3))
    return seen


@pytest.mark.parametrize("kind", CALLS_TO_THE_LEADER)
def test_a_timeout_names_a_leader_that_this_client_cannot_reach(kind) -> None:
    seen, calls = without_its_leader(), []
    for seconds in (9, 5, 1):  # While the router searches, the later calls are never sent.
        calls.append(CALLS_TO_THE_LEADER[kind](seen, seconds))
        seen.pass_time(0.1)
    seen.pass_time(9)
    for call in calls:
        assert isinstance(call.error, Unreachable)
        assert f"(the leader of shard 1 is host 3, which this client cannot reach: {at(3)}: " in str(call.error)


@pytest.mark.parametrize("kind", ["put", "read"])
def test_a_timeout_at_a_new_leader_does_not_name_the_former_one(kind) -> None:
    seen = without_its_leader()
    CALLS_TO_THE_LEADER[kind](seen, 0.5)
    seen.pass_time(0.6)
    seen.cluster.lead(1)
    seen.lose = lambda endpoint, request: endpoint == at(1) and not isinstance(request, MapRequest)
    seen.pass_time(60)
    call = CALLS_TO_THE_LEADER[kind](seen, 0.5)
    seen.pass_time(0.6)
    assert isinstance(call.error, DeadlineExceeded)
    assert "host 3" not in str(call.error)


def test_the_same_leader_hint_for_many_batches_changes_the_target_once() -> None:
    seen = world(leader=3, batches_in_flight_max=8)
    seen.holding = True
    calls = []
    for number in range(8):
        calls.append(seen.put(b"key %d" % number))
        seen.settle()
    seen.holding = False
    seen.settle()
    assert all(call.done for call in calls)
    assert targets(seen) == [at(1)] * 8 + [at(3)] * 8


def test_the_leader_once_found_is_remembered() -> None:
    seen = world(leader=3)
    for _ in range(3):
        seen.put(b"key")
        seen.settle()
    assert targets(seen) == [at(1), at(3), at(3), at(3)]


def test_reads_and_writes_share_the_known_leader() -> None:
    seen = world(leader=2)
    seen.read(b"key")
    seen.settle()
    seen.put(b"key")
    seen.settle()
    assert targets(seen) == [at(2)]


def test_without_a_leader_hosts_are_tried_round_robin_with_backoff() -> None:
    seen = world(leader=0)
    call = seen.put(b"key", seconds=5)
    begun = seen.now_us
    seen.pass_time(4)
    asked = targets(seen)
    assert asked[:6] == [at(1), at(2), at(3), at(1), at(2), at(3)]
    assert 10 <= len(asked) <= 60
    seen.cluster.lead(2)
    seen.pass_time(1)
    assert call.done
    assert call.error is None
    assert seen.now_us - begun == 5_000_000


def test_only_one_batch_is_retried_while_the_leader_is_unknown() -> None:
    seen = world(leader=0, batches_in_flight_max=4)
    seen.holding = True
    for number in range(4):
        seen.put(b"key %d" % number)
        seen.settle()
    seen.holding = False
    seen.settle()
    seen.sent.clear()
    seen.pass_time(1)
    assert {batch.sequence for _, batch in seen.batches_sent()} == {0}
    seen.cluster.lead(1)
    seen.pass_time(1)
    assert [call.error for call in seen.completed] == [None] * 4


def test_circular_leader_hints_cause_a_backoff() -> None:
    seen = world()

    def circle(endpoint: str, request: ClientRequest) -> ShardraftError | None:
        return NotLeader(leader=2 if endpoint == at(1) else 1) if isinstance(request, WriteRequest) else None

    seen.refuse = circle
    seen.put(b"key")
    seen.settle()
    assert len(targets(seen)) == RouterLimits().redirects_max + 1
    seen.pass_time(2)
    assert len(targets(seen)) < 40


def test_a_host_cut_off_from_the_others_does_not_trap_the_router_with_its_old_hint() -> None:
    seen = World(FakeCluster(hosts=5, shards=1)).ready()
    seen.cluster.lead(4)
    seen.kill(at(1))
    seen.refuse = lambda endpoint, request: NotLeader(leader=1) if endpoint == at(2) and writes("", request) else None
    calls = [seen.put(b"key %d" % number) for number in range(10)]
    seen.pass_time(3)
    assert all(call.done and call.error is None for call in calls)


def test_when_the_leader_dies_its_batches_go_to_the_next_and_apply_once() -> None:
    seen = world()
    seen.holding = True
    calls = [seen.put(b"key %d" % number, b"value %d" % number) for number in range(5)]
    seen.settle()
    seen.kill(at(1))
    seen.holding = False
    seen.cluster.lead(2)
    seen.pass_time(2)
    assert all(call.error is None and call.done for call in calls)
    assert set(seen.cluster.applied.values()) == {1}


def test_the_retry_after_overloaded_waits_for_retry_after_ms() -> None:
    seen = world()
    refusals = iter([Overloaded(retry_after_ms=400)])
    seen.refuse = lambda endpoint, request: next(refusals, None) if writes(endpoint, request) else None
    call = seen.put(b"key")
    seen.pass_time(0.39)
    assert not call.done
    seen.pass_time(0.1)
    assert call.done
    assert targets(seen) == [at(1), at(1)]


def test_the_router_tries_other_hosts_if_one_stays_overloaded() -> None:
    """In older versions, a host with a full disk refuses writes without naming the leader, even as a follower."""
    seen = world()
    seen.cluster.lead(3)
    seen.refuse = lambda endpoint, request: (
        Overloaded(retry_after_ms=1000) if endpoint == at(1) and writes(endpoint, request) else None
    )
    call = seen.put(b"key")
    seen.pass_time(1.1)
    assert call.done
    assert call.error is None
    assert targets(seen) == [at(1), at(2), at(3)]


def overloaded_by_writes(seen: World) -> list[ClientRequest]:
    """Refuse every write as overloaded for one second. Returns a list that collects the refused requests."""
    asked: list[ClientRequest] = []

    def refuse(endpoint: str, request: ClientRequest) -> ShardraftError | None:
        if not writes(endpoint, request):
            return None
        asked.append(request)
        return Overloaded(retry_after_ms=1000)

    seen.refuse = refuse
    return asked


def test_reads_continue_while_the_leader_refuses_writes() -> None:
    seen = world()
    overloaded_by_writes(seen)
    write = seen.put(b"other", seconds=60)
    seen.settle()
    for _ in range(5):
        read = seen.read(b"key")
        seen.settle()
        assert read.done
    assert not write.done


def test_replies_to_reads_do_not_end_the_backoff_of_a_refused_write() -> None:
    seen = world()
    asked = overloaded_by_writes(seen)
    seen.put(b"other", seconds=60)
    for _ in range(500):
        seen.holding = True
        seen.read(b"key")
        seen.settle()
        seen.now_us += 2_000
        seen.holding = False
        seen.core.tick(seen.now_us)
        seen.settle()
    assert len(asked) == 1
    seen.pass_time(0.1)
    assert len(asked) == 2


def test_an_accepted_write_does_not_end_the_backoff_of_a_refused_write() -> None:
    seen = world()
    seen.holding = True
    calls = [seen.put(b"refused")]
    seen.settle()
    calls.append(seen.put(b"taken"))
    seen.settle()
    (first, second), seen.outbox = seen.outbox, []
    seen.core.received(first[0], ErrorReply(first[1].request_id, Overloaded(retry_after_ms=1000)), seen.now_us)
    seen.deliver(*second)
    seen.holding = False
    seen.pass_time(0.99)
    assert [call.done for call in calls] == [False, True]
    seen.pass_time(0.05)
    assert calls[0].done


@pytest.mark.parametrize("window", [1, 3, 5])
def test_batches_succeed_if_the_shards_session_window_is_smaller_than_the_routers(
    window: int,
) -> None:
    cluster = FakeCluster(shards=1, limits=Limits(session_window_max=window))
    seen = World(cluster).ready()
    seen.holding = True
    for number in range(6):
        seen.put(b"key", b"%d" % number)
        seen.settle()
    assert len(seen.outbox) == 6
    seen.holding = False
    seen.pass_time(0.5)
    assert [call.error for call in seen.completed] == [None] * 6
    assert set(cluster.applied.values()) == {1}


def test_a_stale_read_waits_for_retry_after_ms_if_all_replicas_are_overloaded() -> None:
    seen = world()
    seen.refuse = lambda endpoint, request: Overloaded(retry_after_ms=400)
    call = seen.read(b"key", stale=True)
    seen.settle()
    asked = len(seen.sent)
    assert asked == 3
    seen.pass_time(0.39)
    assert len(seen.sent) == asked
    seen.refuse = lambda endpoint, request: None
    seen.pass_time(0.02)
    assert call.done


def test_a_permanent_refusal_gives_each_caller_its_own_error() -> None:
    seen = world()
    seen.refuse = lambda endpoint, request: PermissionDenied("not yours") if writes(endpoint, request) else None
    first, second = seen.put(b"key"), seen.put(b"key")
    seen.settle()
    assert isinstance(first.error, PermissionDenied)
    assert isinstance(second.error, PermissionDenied)
    assert first.error is not second.error
    assert first.error.applied == "no"


def test_the_router_fails_over_from_an_unresponsive_host() -> None:
    seen = world()
    seen.lose = lambda endpoint, request: endpoint == at(1)
    call = seen.put(b"key", b"once")
    seen.pass_time(RouterLimits().silence_ms_max / 1000 - 0.1)
    assert not call.done
    assert at(1) in seen.connected
    seen.cluster.lead(2)
    seen.pass_time(0.5)
    assert call.done
    assert call.error is None
    assert targets(seen)[0] == at(1)
    assert targets(seen)[-1] == at(2)


def test_one_request_that_goes_unanswered_is_sent_again_though_others_are_answered() -> None:
    seen = world()
    losses = iter([True])
    seen.lose = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    lost = seen.put(b"lost", seconds=20)
    seen.settle()
    for _ in range(RouterLimits().unanswered_ms_max // 1000):
        assert not lost.done
        seen.pass_time(1)
        seen.put(b"other")
        seen.settle()
    seen.pass_time(0.1)
    assert lost.done
    assert lost.error is None
    assert at(1) in seen.connected


def test_a_read_that_finds_the_leader_ends_the_backoff_of_waiting_writes() -> None:
    seen = world()
    seen.holding = True
    write, read = seen.put(b"key"), seen.read(b"key")
    seen.settle()
    (first, second) = seen.outbox
    seen.outbox = []
    assert isinstance(first[1], WriteRequest)
    seen.core.received(at(1), ErrorReply(first[1].request_id, NotLeader()), seen.now_us)
    seen.holding = False
    seen.settle()
    assert not write.done
    seen.deliver(*second)
    seen.settle()
    assert read.done
    assert write.done


def test_late_and_repeated_replies_change_nothing() -> None:
    seen = world()
    seen.holding = True
    call = seen.put(b"key")
    seen.settle()
    ((endpoint, request),) = seen.outbox
    seen.outbox = []
    seen.deliver(endpoint, request)
    seen.deliver(endpoint, request)
    seen.core.received(endpoint, WriteReply(999, BatchResult(7, b"\1")), seen.now_us)
    seen.settle()
    assert (call.revision, call.error) == (1, None)


@pytest.mark.parametrize(
    "result",
    [
        BatchResult(1, b""),
        BatchResult(1, b"\1\1\1"),
        BatchResult(1, b"\1\x09"),
        BatchResult(1, b"\1\6"),
        BatchResult(1, b"\1\4"),
        BatchResult(1, b"\1\1", (3,)),
        BatchResult(1, b"\1\1", (), (1,)),
    ],
)
def test_a_malformed_result_is_a_protocol_error_and_the_batch_is_retried(result: BatchResult) -> None:
    seen = world()
    seen.holding = True
    calls = [seen.put(b"a", b"first"), seen.put(b"b", b"second")]
    seen.settle()
    ((endpoint, request),) = seen.outbox
    with pytest.raises(ProtocolError):
        seen.core.received(endpoint, WriteReply(request.request_id, result), seen.now_us)
    with pytest.raises(ProtocolError):
        seen.core.received(endpoint, ReadReply(request.request_id, 1, None, 0, [], []), seen.now_us)
    seen.holding = False
    seen.cut(endpoint)
    seen.pass_time(1)
    assert [call.error for call in calls] == [None, None]
    assert set(seen.cluster.applied.values()) == {1}


def test_a_retry_after_a_lost_reply_returns_the_original_success_and_conflict() -> None:
    seen = world()
    losses = iter([True])
    seen.lose_reply = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    created = seen.put(b"key", b"mine", condition=0)
    conflict = seen.put(b"key", b"late", condition=0)
    seen.pass_time(1)
    assert created.error is None
    assert isinstance(conflict.error, Conflict)
    assert conflict.error.applied == "no"


def test_a_batch_is_not_resent_while_its_attempt_is_in_flight() -> None:
    seen = world()
    seen.holding = True
    seen.put(b"key")
    seen.settle()
    for _ in range(10):
        seen.pass_time(0.1)
    assert len(targets(seen)) == 1


def test_an_unreachable_host_is_skipped() -> None:
    cluster = FakeCluster(shards=1)
    cluster.lead(2)
    seen = World(cluster, endpoints=(at(1), at(2)))
    seen.unreachable.add(at(1))
    call = seen.put(b"key")
    seen.settle()
    seen.refuse_connections()
    assert call.done
    assert targets(seen) == [at(2)] or targets(seen) == [at(3), at(2)]


def test_a_timeout_names_the_connection_errors() -> None:
    seen = world()
    for host in (1, 2, 3):
        seen.kill(at(host))
    call = seen.put(b"key", seconds=2)
    seen.pass_time(3)
    assert call.error is not None
    assert isinstance(call.error.__cause__, Unavailable)
    assert "h3:7000: connection reset" in str(call.error)
