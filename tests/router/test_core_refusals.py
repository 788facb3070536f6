"""A refusal fails only the calls that caused it, not the other calls in the same request."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.errors import InvalidArgument, PermissionDenied, ShardraftError, TooLarge, Unimplemented
from shardraft.requests import ClientRequest, Consistency, ReadRequest, WriteRequest
from shardraft_router.core import WriteCall
from tests.router.cluster import FakeCluster, World, never, writes


def world(**limits: int) -> World:
    """Return a world whose hosts have lower limits than the router assumes."""
    return World(FakeCluster(shards=1, limits=Limits(**limits))).ready()


def test_a_value_that_is_too_large_for_the_hosts_fails_alone() -> None:
    seen = world(value_bytes_max=100)
    calls = [seen.put(b"key %d" % number, b"%d" % number) for number in range(50)]
    large = seen.put(b"large", b"x" * 101)
    calls += [seen.put(b"key %d" % number, b"%d" % number) for number in range(50, 100)]
    seen.settle()
    assert isinstance(large.error, TooLarge)
    assert large.error.applied == "no"
    assert [call.error for call in calls] == [None] * 100
    assert seen.cluster.applied == {b"%d" % number: 1 for number in range(100)}
    assert len(seen.sent) < 20


def test_a_cancelled_oversized_write_does_not_fail_the_rest_of_its_batch() -> None:
    seen = world(value_bytes_max=100)
    seen.holding = True
    large, small = seen.put(b"large", b"x" * 101), seen.put(b"small", b"v")
    seen.settle()
    seen.core.cancel(large)
    seen.holding = False
    seen.settle()
    assert small.done
    assert small.error is None


@pytest.mark.parametrize("together", [True, False])
def test_a_batch_above_the_hosts_operation_limit_is_divided_and_written(together: bool) -> None:
    seen = world(batch_operations_max=10)
    items = {b"key %d" % number: b"%d" % number for number in range(100)}
    if together:
        group = seen.core.put_many(list(items), list(items.values()), seen.deadline())
        seen.settle()
        assert sorted((group.revisions() or {}).values()) == list(range(1, 101))
    else:
        calls = [seen.put(key, value) for key, value in items.items()]
        seen.settle()
        assert sorted(call.revision for call in calls) == list(range(1, 101))
    assert set(seen.cluster.applied.values()) == {1}


def applied_without_a_reply(count: int) -> tuple[World, list[WriteCall]]:
    """Send ``count`` writes in one batch, which is applied, but whose connection closes before the reply."""
    seen = world()
    seen.lose_reply = writes
    calls = [seen.put(b"key %d" % number, b"%d" % number) for number in range(count)]
    seen.settle()
    assert set(seen.cluster.applied.values()) == {1}
    seen.lose_reply = never
    return seen, calls


def test_a_batch_that_was_applied_and_is_refused_on_retry_applies_once() -> None:
    """The retry reaches a leader with a lower limit on the size of batches."""
    seen, calls = applied_without_a_reply(7)

    def refuse(endpoint: str, request: ClientRequest) -> ShardraftError | None:
        is_large = isinstance(request, WriteRequest) and len(seen.cluster.codec.decode_batch(request.payload).kinds) > 2
        return TooLarge("a batch of too many operations") if is_large else None

    seen.refuse = refuse
    seen.pass_time(2)
    assert [call.error for call in calls] == [None] * 7
    assert sorted(call.revision for call in calls) == list(range(1, 8))
    assert set(seen.cluster.applied.values()) == {1}


def test_a_refused_retry_leaves_the_outcome_of_an_earlier_attempt_unknown() -> None:
    seen, calls = applied_without_a_reply(2)
    seen.refuse = lambda endpoint, request: PermissionDenied("not yours") if writes(endpoint, request) else None
    seen.pass_time(2)
    assert [type(call.error) for call in calls] == [PermissionDenied] * 2
    assert [call.error.applied for call in calls if call.error] == ["unknown"] * 2


def reads_of_at_most(seen: World, most: int, secret: bytes = b"") -> None:
    def refuse(endpoint: str, request: ClientRequest) -> ShardraftError | None:
        if not isinstance(request, ReadRequest):
            return None
        if len(request.keys) > most:
            return InvalidArgument(f"a read names 1 to {most} keys")
        return PermissionDenied("not yours") if secret and any(secret in key for key in request.keys) else None

    seen.refuse = refuse


@pytest.mark.parametrize("stale", [True, False])
def test_a_request_above_the_hosts_read_limit_is_divided_and_answered(stale: bool) -> None:
    seen = world()
    calls = [seen.put(b"key %d" % number, b"%d" % number) for number in range(50)]
    seen.settle()
    reads_of_at_most(seen, 8)
    reads = [seen.read(b"key %d" % number, stale=stale) for number in range(len(calls))]
    seen.settle()
    assert [read.values for read in reads] == [[b"%d" % number] for number in range(50)]


def test_a_multi_key_read_above_the_hosts_read_limit_is_divided() -> None:
    seen = world()
    items = {b"key %d" % number: b"%d" % number for number in range(50)}
    seen.core.put_many(list(items), list(items.values()), seen.deadline())
    seen.settle()
    reads_of_at_most(seen, 3)
    group = seen.core.read_many([*items, b"absent"], Consistency.LINEARIZABLE, seen.deadline())
    seen.settle()
    assert group.found() == items


def test_a_refused_read_fails_alone() -> None:
    seen = world()
    reads_of_at_most(seen, 100, secret=b"secret")
    good = [seen.read(b"key %d" % number) for number in range(9)]
    bad = seen.read(b"secret")
    seen.settle()
    assert [read.error for read in good] == [None] * 9
    assert isinstance(bad.error, PermissionDenied)


def test_a_request_refused_as_unimplemented_is_not_divided_and_retried() -> None:
    seen = world()
    seen.refuse = lambda endpoint, request: Unimplemented("from a newer program")
    calls = [seen.put(b"key"), seen.put(b"key"), seen.read(b"key"), seen.read(b"key")]
    seen.settle()
    assert all(isinstance(call.error, Unimplemented) for call in calls)
    assert len(seen.sent) == 2
