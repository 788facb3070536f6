"""``put_many`` in the core, which holds its puts as columns, and as separate calls only after a failure."""

from __future__ import annotations

import pytest

from shardraft.errors import DeadlineExceeded, InvalidArgument
from shardraft.kv.commands import ANY_REVISION, PUT, PUT_EXPIRING, Expiring, ttl_in
from shardraft.requests import ClientRequest
from shardraft_router.core import RouterLimits, WriteGroup
from shardraft_router.core.calls import PutsCall
from tests.router.cluster import FakeCluster, World, writes

KEYS = [b"key %d" % number for number in range(40)]
MIDDLE = b"\x00\x08"
"""The boundary that divides the 16 slots of a fake cluster in half."""


def put_all(seen: World, keys: list[bytes] | None = None, seconds: float = 10.0) -> WriteGroup:
    keys = KEYS if keys is None else keys
    return seen.core.put_many(keys, [b"value of " + key for key in keys], seen.deadline(seconds))


def check_written(seen: World, group: WriteGroup, keys: list[bytes] | None = None) -> None:
    """Assert that each of ``keys`` was written exactly once, at the revision that ``group`` reports."""
    keys = KEYS if keys is None else keys
    revisions = group.revisions()
    assert group.done
    assert revisions is not None
    assert list(revisions) == keys
    for key, revision in revisions.items():
        stored = seen.cluster.stored(key)
        assert stored is not None
        assert (stored.value, stored.revision) == (b"value of " + key, revision)
    assert set(seen.cluster.applied.values()) == {1}


def test_each_key_gets_its_own_revision_in_whatever_order_shards_reply() -> None:
    seen = World(FakeCluster(shards=4)).ready()
    seen.holding = True
    group = put_all(seen)
    seen.settle()
    requests, seen.outbox, seen.holding = seen.outbox[::-1], [], False
    for endpoint, request in requests:
        seen.deliver(endpoint, request)
    seen.settle()
    check_written(seen, group)
    assert seen.completed == [group]


@pytest.mark.parametrize("limits", [{"batch_operations_max": 7}, {"coalesced_bytes_max": 150}])
def test_puts_that_exceed_the_batch_limits_are_sent_in_several_batches(limits: dict[str, int]) -> None:
    seen = World(FakeCluster(shards=2), limits=RouterLimits(**limits)).ready()
    group = put_all(seen)
    others = [seen.put(b"another %d" % number, b"another value %d" % number) for number in range(5)]
    seen.settle()
    check_written(seen, group)
    assert all(call.done and call.error is None for call in others)
    for batch in seen.cluster.batches:
        assert len(batch.keys) <= limits.get("batch_operations_max", 4096)
        assert sum(map(len, [*batch.keys, *batch.values])) <= limits.get("coalesced_bytes_max", 1 << 20)


def test_a_value_above_coalesced_bytes_max_is_sent_in_its_own_batch() -> None:
    seen = World(FakeCluster(shards=1), limits=RouterLimits(coalesced_bytes_max=100)).ready()
    group = seen.core.put_many([b"a", b"b", b"c"], [b"1", b"2" * 500, b"3"], seen.deadline())
    seen.settle()
    assert group.revisions() == {b"a": 1, b"b": 2, b"c": 3}
    assert [len(batch.keys) for batch in seen.cluster.batches] == [1, 1, 1]


def test_other_puts_and_deletes_join_the_same_batch_in_order() -> None:
    seen = World(FakeCluster(shards=1)).ready()
    before = seen.put(KEYS[0], b"before")
    group = put_all(seen)
    after = seen.delete(KEYS[1])
    seen.settle()
    assert len(seen.cluster.batches) == 1
    assert before.revision == 1
    assert group.revisions() == {key: index + 2 for index, key in enumerate(KEYS)}
    assert after.revision == len(KEYS) + 2
    assert seen.cluster.stored(KEYS[1]) is None


def test_several_groups_share_a_batch_and_each_gets_its_own_revisions() -> None:
    seen = World(FakeCluster(shards=1)).ready()
    keys = [[b"%d of group %d" % (number, group) for number in range(5)] for group in range(3)]
    groups = [put_all(seen, some) for some in keys]
    single = seen.put(b"single")
    seen.settle()
    assert len(seen.cluster.batches) == 1
    assert [list((group.revisions() or {}).values()) for group in groups] == [
        [1, 2, 3, 4, 5], [6, 7, 8, 9, 10], [11, 12, 13, 14, 15],
    ]  # fmt: skip
    assert single.revision == 16


def test_a_batch_whose_reply_is_lost_is_retried_and_applies_once() -> None:
    seen = World(FakeCluster(shards=2)).ready()
    losses = iter([True, True])
    seen.lose_reply = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    group = put_all(seen)
    seen.pass_time(5)
    check_written(seen, group)
    assert seen.core.writes_retried >= len(KEYS) // 2


def test_unsent_puts_are_regrouped_by_shard_when_the_map_changes() -> None:
    cluster = FakeCluster(shards=1)
    seen = World(cluster, limits=RouterLimits(batches_in_flight_max=1)).ready()
    seen.holding = True
    first = put_all(seen, [b"first %d" % number for number in range(10)])
    seen.settle()
    group = put_all(seen)
    cluster.split(1, 2, MIDDLE)
    seen.holding = False
    seen.pass_time(5)
    assert first.revisions() is not None
    check_written(seen, group)


def test_puts_that_are_resent_after_a_split_keep_their_session_and_sequence() -> None:
    cluster = FakeCluster(shards=1)
    seen = World(cluster).ready()
    group = put_all(seen)
    cluster.split(1, 2, MIDDLE)
    seen.pass_time(1)
    whole, piece = cluster.batches
    assert (piece.session, piece.sequence) == (whole.session, whole.sequence)
    assert piece.keys == tuple(whole.keys[position] for position in piece.positions)
    check_written(seen, group)


def test_each_key_gets_its_revision_if_the_reply_is_lost_before_a_split() -> None:
    cluster = FakeCluster(shards=1)
    seen = World(cluster).ready()
    losses = iter([True])
    seen.lose_reply = lambda endpoint, request: writes(endpoint, request) and next(losses, False)
    group = put_all(seen)
    seen.core.flush(seen.now_us)
    for endpoint, request in seen.core.take().requests:
        seen.deliver(endpoint, request)  # The batch is applied before the split, and the reply is lost.
    cluster.split(1, 2, MIDDLE)
    seen.pass_time(2)
    check_written(seen, group)


def test_a_timeout_reports_sent_puts_as_unknown_and_unsent_puts_as_not_applied() -> None:
    seen = World(FakeCluster(shards=1), limits=RouterLimits(batch_operations_max=10, batches_in_flight_max=1)).ready()
    seen.lose = writes
    group = put_all(seen, seconds=0.5)
    seen.pass_time(1)
    assert group.revisions() is None
    errors = [outcome for outcome in group.outcomes if isinstance(outcome, DeadlineExceeded)]
    assert [error.applied for error in errors] == ["unknown"] * 10 + ["no"] * 30


def test_keys_that_fail_together_have_errors_of_their_own() -> None:
    seen = World(FakeCluster(shards=1)).ready()
    seen.lose = writes
    group = put_all(seen, seconds=0.5)
    seen.pass_time(1)
    assert all(isinstance(outcome, DeadlineExceeded) for outcome in group.outcomes)
    assert len({id(outcome) for outcome in group.outcomes}) == len(KEYS)


def test_an_empty_put_many_is_rejected_immediately() -> None:
    with pytest.raises(InvalidArgument, match="nothing to put"):
        World(FakeCluster(shards=1)).core.put_many([], [], 1)


def test_pacing_counts_each_put_but_counts_an_atomic_batch_as_one_operation() -> None:
    seen = World(FakeCluster(shards=1)).ready()
    seen.holding = True
    tagged = [(PUT, b"{t}%d" % number, b"v", ANY_REVISION) for number in range(50)]
    for _ in range(3):
        seen.core.write_atomic(tagged, seen.deadline())
        seen.settle()
    assert len(seen.outbox) == 3, "few batches are under way, and nothing waits"
    put_all(seen)
    seen.settle()
    seen.put(b"later")
    seen.settle()
    assert len(seen.outbox) == 4, "many puts are under way, and what comes next waits for their answers"


def test_a_group_fails_with_one_error_if_the_map_is_never_received() -> None:
    seen = World(FakeCluster(shards=1))
    seen.unreachable.update(["h1:7000", "h2:7000", "h3:7000"])
    group = put_all(seen, seconds=0.5)
    seen.pass_time(1)
    assert group.revisions() is None
    assert isinstance(group.error, DeadlineExceeded)
    assert group.error.applied == "no"
    assert group.outcomes == [None] * len(KEYS)


@pytest.mark.parametrize("loses", [True, False])
def test_a_group_cancelled_in_flight_is_not_reported_and_applies_at_most_once(loses: bool) -> None:
    cluster = FakeCluster(shards=1)
    seen = World(cluster).ready()
    seen.holding = True
    group = put_all(seen)
    seen.settle()
    assert seen.core.cancel(group) == "unknown"
    cluster.split(1, 2, MIDDLE)

    def lose(endpoint: str, request: ClientRequest) -> bool:
        return loses

    seen.lose, seen.holding = lose, False
    seen.pass_time(5)
    assert seen.completed == []
    assert set(cluster.applied.values()) <= {1}
    assert bool(cluster.applied) is not loses
    assert len(seen.batches_sent()) == 1, "what nobody waits for is not sent again"
    assert not any(lane.unsettled for lane in seen.core._lanes.writes.values())  # type: ignore[union-attr]


@pytest.mark.parametrize("is_divided", [False, True])
def test_puts_with_a_ttl_are_held_as_columns_and_keep_it_as_separate_calls(is_divided: bool) -> None:
    seen = World(FakeCluster(shards=1)).ready()
    group = seen.core.put_many(KEYS, [b"value of " + key for key in KEYS], seen.deadline(10), 60_000)
    (part,) = group.parts
    assert isinstance(part, PutsCall)
    if is_divided:
        assert {(call.kind, ttl_in(call.value)) for call in group.divide(part)} == {(PUT_EXPIRING, 60_000)}
        return
    seen.settle()
    check_written(seen, group)
    assert all(isinstance(seen.cluster.stored(key), Expiring) for key in KEYS)
