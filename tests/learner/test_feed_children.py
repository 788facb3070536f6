"""How a feed tracks its children: admission, descendants, heartbeats and status."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import Limits
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.learner.feed import Feed
from shardraft.learner.messages import (
    Attach,
    AttachOutcome,
    ChildHello,
    DescendantAddress,
    FeedAck,
    FeedHeartbeat,
    ParentHello,
)
from shardraft.learner.ready import Following
from tests.learner.logs import SHARD, ListLog, entries
from tests.learner.parent import ENTRY_BYTES, HELLO, Parent
from tests.learner.test_learner import Child

# Admission and descendants.


def test_a_learner_beyond_the_children_and_guests_is_refused_as_overloaded() -> None:
    parent = Parent(Limits(children_max=2, guests_max=1))
    for connection in (1, 2, 4):
        parent.child(connection)
    with pytest.raises(ProtocolError) as refused:
        parent.child(3)
    assert refused.value.code is ErrorCode.OVERLOADED
    parent.feed.detach(1)
    parent.child(3)
    assert [child.connection for child in parent.feed.children()] == [2, 3]


def test_a_full_feed_has_capacity_only_for_its_existing_children() -> None:
    parent = Parent(Limits(children_max=1, guests_max=1))
    parent.child(1, host=50)
    parent.child(2, host=52)
    parent.feed.check_capacity(50)
    with pytest.raises(ProtocolError, match="host 1 has no capacity for learner 51: it already feeds 1"):
        parent.feed.check_capacity(51)


def test_a_childs_new_connection_replaces_its_old_one() -> None:
    parent = Parent(Limits(children_max=1), ListLog(entries(1, 2)))
    parent.child(1, host=50)
    parent.feed.attach(1, Attach(SHARD, 0, 0, 0, 1))
    parent.child(2, host=50)
    parent.turn()
    assert parent.last.closes == (1,)
    assert parent.given(1) == []
    assert [child.connection for child in parent.feed.children()] == [2]


def test_a_second_child_on_one_connection_is_refused() -> None:
    feed = Feed(5, Limits(), heartbeat_ms=50)
    feed.handle_hello(1, ChildHello(6, "six:1", ()))
    before = feed.children()
    with pytest.raises(ProtocolError, match="a connection belongs to one child"):
        feed.handle_hello(1, ChildHello(7, "seven:1", ()))
    assert feed.children() == before


def test_an_ancestor_is_refused_as_a_child() -> None:
    feed = Feed(5, Limits(), heartbeat_ms=50)
    with pytest.raises(ProtocolError):
        feed.handle_hello(1, ChildHello(5, "us:1", ()))
    with pytest.raises(ProtocolError):
        feed.handle_hello(1, ChildHello(6, "six:1", (DescendantAddress(5, "us:1", 3, 6),)))
    assert feed.children() == ()


def test_a_detached_child_gets_no_more_entries_and_its_late_ack_is_ignored() -> None:
    parent = Parent(log=ListLog(entries(1, 2)))
    parent.attach(9, 0, 0)
    parent.feed.detach(9)
    parent.feed.acknowledged(9, FeedAck(SHARD, 2))
    parent.commit(3)
    assert parent.given(9) == [1, 2]
    assert parent.last.messages == ()


def test_descendants_are_the_children_and_the_descendants_that_they_report() -> None:
    feed = Feed(1, Limits(), heartbeat_ms=50)
    feed.set_hello(HELLO)
    grandchild = DescendantAddress(30, "grandchild:1", 2, 20)
    feed.handle_hello(1, ChildHello(20, "child:1", ()))
    feed.handle_hello(1, ChildHello(20, "child:1", (grandchild,)))
    feed.handle_hello(2, ChildHello(10, "other:1", ()))
    assert feed.descendants == (
        DescendantAddress(10, "other:1", 1, 1),
        DescendantAddress(20, "child:1", 1, 1),
        grandchild,
    )
    feed.detach(1)
    assert list(feed.descendants) == [DescendantAddress(10, "other:1", 1, 1)]


def test_descendants_beyond_the_limit_are_not_listed() -> None:
    feed = Feed(1, Limits(descendants_max=3), heartbeat_ms=50)
    below = tuple(DescendantAddress(host, "far:1", 2, 20) for host in range(30, 40))
    feed.handle_hello(1, ChildHello(20, "child:1", below))
    assert [descendant.host for descendant in feed.descendants] == [20, 30, 31]


def test_the_latest_former_descendants_are_remembered_until_they_return() -> None:
    feed = Feed(1, Limits(descendants_max=3), heartbeat_ms=50)
    for child in range(20, 25):
        feed.handle_hello(child, ChildHello(child, "child:1", ()))
        feed.detach(child)
    assert feed.former_descendants == (22, 23, 24)
    feed.handle_hello(30, ChildHello(23, "child:1", ()))
    assert feed.former_descendants == (22, 24)


def test_a_parent_sends_its_hello_once_it_is_set_and_whenever_it_changes() -> None:
    feed = Feed(5, Limits(), heartbeat_ms=50)
    feed.handle_hello(1, ChildHello(6, "six:1", ()))
    feed.tick(0)
    assert feed.take_ready().messages == ((1, (FeedHeartbeat(()),)),)
    hello = ParentHello(5, 1, (1, 5))
    feed.set_hello(hello)
    assert feed.take_ready().messages == ((1, (hello,)),)
    feed.set_hello(attrs.evolve(hello))
    assert feed.take_ready().messages == ()
    moved = ParentHello(5, 2, (1, 2, 5))
    feed.set_hello(moved)
    assert feed.take_ready().messages == ((1, (moved,)),)


# Heartbeats and status.


def test_heartbeats_are_sent_at_their_interval_and_move_no_cursor() -> None:
    parent = Parent()
    parent.attach(9, 0, 0)
    parent.sent.clear()
    for now_us in (1_000, 20_000, 50_999, 51_000, 101_000):
        parent.feed.tick(now_us)
        parent.turn()
    assert parent.sent[9] == [FeedHeartbeat(())] * 3
    assert parent.feed.next_deadline_us == 151_000
    parent.commit(1)
    assert parent.given(9) == [1]


def test_a_heartbeat_carries_the_commit_index_of_a_paused_shard() -> None:
    limits = Limits(feed_bytes_in_flight_max=ENTRY_BYTES, feed_message_bytes_max=ENTRY_BYTES)
    parent = Parent(limits, ListLog(entries(1, 5)))
    parent.attach(9, 0, 0)
    parent.feed.tick(0)
    parent.turn()
    assert parent.sent[9][-1] == FeedHeartbeat(((SHARD, 5),))


def test_lag_counts_the_committed_entries_that_are_not_acknowledged() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 2)
    parent.attach(8, 7)
    assert [child.lag_entries for child in parent.feed.children()] == [3, 0]
    parent.acknowledge(9, 4)
    assert [child.lag_entries for child in parent.feed.children()] == [1, 0]
    (status,) = parent.feed.children()[0].shards
    assert (status.outcome, status.acknowledged_index) == (AttachOutcome.STREAMING, 4)


def test_the_commit_index_never_decreases() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.feed.committed(SHARD, 5)
    with pytest.raises(AssertionError):
        parent.feed.committed(SHARD, 4)


def test_a_child_is_silent_only_while_it_owes_an_acknowledgement() -> None:
    parent = Parent()
    parent.attach(9, 0, 0)

    def silent_seconds_at(seconds):
        parent.feed.tick(seconds * 1_000_000)
        return parent.feed.children()[0].silent_us / 1e6

    assert silent_seconds_at(10) == 0
    parent.commit(2)
    assert silent_seconds_at(14) == 4
    parent.acknowledge(9, 1)
    assert silent_seconds_at(16) == 2
    parent.feed.is_receiving(9, 16_000_000)
    assert silent_seconds_at(17) == 1
    parent.acknowledge(9, 2)
    assert silent_seconds_at(30) == 0


def test_a_child_that_awaits_a_snapshot_is_silent_if_it_stops_acknowledging_heartbeats() -> None:
    parent, child = Parent(), Child()
    parent.feed.handle_hello(9, ChildHello(109, "child:1", ()))
    parent.commit(5)
    parent.log.compact_to(5)
    child.attach(parent.attach(9, 0, 0))
    assert child.following is Following.COPYING
    for seconds in range(1, 10):
        parent.feed.tick(seconds * 1_000_000)
        parent.turn()
        if seconds <= 5:
            child.receive(parent.sent[9][-1])
            parent.feed.acknowledged(9, child.sent.pop())
        assert parent.feed.children()[0].silent_us == max(0, seconds - 5) * 1_000_000
