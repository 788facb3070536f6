"""When a parent streams to a child, parks it, sends it a snapshot or rejects it."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.errors import ProtocolError
from shardraft.learner.messages import (
    Attach,
    AttachOutcome,
    AttachReply,
)
from tests.learner.logs import SHARD, ListLog, entries
from tests.learner.parent import ENTRY_BYTES, HELLO, Parent

# Attaching.


def test_a_child_receives_the_parents_hello_first() -> None:
    parent = Parent()
    parent.attach(9, 0, 0)
    assert parent.sent[9][:2] == [HELLO, AttachReply(SHARD, AttachOutcome.STREAMING, 0)]


def test_a_child_is_sent_the_entries_after_its_last_index() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    assert parent.attach(9, 3) is AttachOutcome.STREAMING
    assert parent.given(9) == [4, 5]


def test_an_up_to_date_child_is_sent_each_new_entry_once() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 5)
    assert parent.given(9) == []
    parent.commit(6)
    parent.commit(8)
    assert parent.given(9) == [6, 7, 8]


def test_entries_above_the_commit_index_are_never_sent() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 0, 0)
    parent.log.append(entries(6, 9))
    parent.turn()
    assert parent.given(9) == [1, 2, 3, 4, 5]
    parent.feed.committed(SHARD, 7)
    parent.turn()
    assert parent.given(9) == [1, 2, 3, 4, 5, 6, 7]


def test_attaching_to_a_missing_shard_returns_unknown_shard() -> None:
    parent = Parent()
    parent.child(9)
    assert parent.feed.attach(9, Attach(SHARD + 1, 0, 0, 0, 1)) is AttachOutcome.UNKNOWN_SHARD
    parent.turn()
    assert parent.sent[9] == [HELLO, AttachReply(SHARD + 1, AttachOutcome.UNKNOWN_SHARD, 0)]


def test_attaching_without_a_hello_is_refused() -> None:
    parent = Parent()
    with pytest.raises(ProtocolError):
        parent.feed.attach(9, Attach(SHARD, 0, 0, 0, 1))


def test_a_child_that_attaches_again_restarts_from_its_reported_index() -> None:
    parent = Parent(log=ListLog(entries(1, 3)))
    parent.attach(9, 0, 0)
    parent.attach(9, 2)
    assert parent.given(9) == [1, 2, 3, 3]
    parent.commit(4)
    assert parent.given(9) == [1, 2, 3, 3, 4]


def test_removing_a_shard_sends_unknown_shard_to_its_children() -> None:
    parent = Parent(log=ListLog(entries(1, 3)))
    parent.attach(9, 3)
    parent.feed.remove_shard(SHARD)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.STREAMING, AttachOutcome.UNKNOWN_SHARD]
    assert parent.attach(9, 3) is AttachOutcome.UNKNOWN_SHARD


# A child ahead of its parent (the parent restarted without its tail, or is itself behind).


def test_a_child_ahead_of_its_parent_is_parked_until_the_parent_catches_up() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    assert parent.attach(9, 8) is AttachOutcome.PARKED
    parent.commit(7)
    assert parent.given(9) == []
    parent.commit(10)
    assert parent.given(9) == [9, 10]
    assert parent.outcomes(9) == [AttachOutcome.PARKED, AttachOutcome.STREAMING]


def test_a_child_is_not_compared_with_uncommitted_entries_of_the_parent() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.log.append(entries(6, 8, term=2))
    assert parent.attach(9, 7, term=3) is AttachOutcome.PARKED


def test_a_parked_child_whose_entry_has_another_term_diverged() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 7, term=2)
    parent.commit(9, term=3)
    assert parent.outcomes(9) == [AttachOutcome.PARKED, AttachOutcome.DIVERGED]
    assert parent.given(9) == []


def test_a_parked_child_needs_a_snapshot_if_the_parent_installs_a_later_one() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 8)
    parent.log.reset(20, 2)
    parent.feed.committed(SHARD, 20)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.PARKED, AttachOutcome.COPYING]
    assert parent.last.snapshots_wanted == ((9, SHARD),)


def test_a_parked_child_at_the_parents_snapshot_index_resumes_streaming() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 20, term=2)
    parent.log.reset(20, 2)
    parent.feed.committed(SHARD, 20)
    parent.turn()
    parent.commit(21, term=2)
    assert parent.outcomes(9) == [AttachOutcome.PARKED, AttachOutcome.STREAMING]
    assert parent.given(9) == [21]


# A child whose log has diverged.


def test_a_child_whose_last_entry_has_another_term_diverged_and_gets_no_entries() -> None:
    parent = Parent(log=ListLog(entries(1, 5, term=2)))
    assert parent.attach(9, 4, term=1) is AttachOutcome.DIVERGED
    assert [log_event.what for log_event in parent.last.log_events if log_event.shard == SHARD] == [
        "the child diverged at index 4"
    ]
    parent.commit(6, term=2)
    assert parent.given(9) == []


def test_a_child_whose_hash_differs_at_the_parents_applied_index_diverged() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.hashes[4] = 0xABC
    assert parent.attach(9, 4, applied_hash=0xDEF) is AttachOutcome.DIVERGED
    assert parent.attach(9, 4, applied_hash=0xABC) is AttachOutcome.STREAMING
    assert parent.attach(9, 3, applied_hash=0xDEF) is AttachOutcome.STREAMING, "nothing is known about index 3"
    assert parent.attach(9, 4, applied_hash=0) is AttachOutcome.STREAMING, "the child has not applied its whole log"


# A child that needs a snapshot.


def test_a_child_whose_next_entry_is_compacted_gets_a_snapshot_and_then_entries() -> None:
    parent = Parent(log=ListLog(entries(1, 9)))
    parent.log.compact_to(6)
    assert parent.attach(9, 3) is AttachOutcome.COPYING
    assert parent.last.snapshots_wanted == ((9, SHARD),)
    parent.commit(10)
    assert not parent.last.snapshots_wanted, "a copy is asked for once"
    assert parent.given(9) == []
    parent.feed.snapshot_finished(9, SHARD, 8)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.COPYING, AttachOutcome.STREAMING]
    assert parent.given(9) == [9, 10]


def test_a_child_just_before_the_first_index_needs_no_snapshot() -> None:
    parent = Parent(log=ListLog(entries(1, 9)))
    parent.log.compact_to(6)
    assert parent.attach(9, 6) is AttachOutcome.STREAMING
    assert parent.given(9) == [7, 8, 9]


def test_children_that_need_an_unavailable_snapshot_get_unknown_shard() -> None:
    parent = Parent(Limits(snapshot_referrals_max=0), log=ListLog(entries(1, 9)))
    parent.log.compact_to(6)
    parent.attach(8, 6)
    assert parent.attach(9, 3) is AttachOutcome.COPYING
    parent.feed.snapshot_unavailable(9, SHARD)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.COPYING, AttachOutcome.UNKNOWN_SHARD]
    assert parent.attach(9, 3) is AttachOutcome.UNKNOWN_SHARD
    assert parent.last.snapshots_wanted == ()
    parent.commit(10)
    assert (parent.given(8), parent.given(9)) == ([7, 8, 9, 10], [])
    parent.feed.snapshot_available(SHARD)
    assert parent.attach(9, 3) is AttachOutcome.COPYING
    assert parent.last.snapshots_wanted == ((9, SHARD),)


def test_compaction_past_a_finished_snapshot_causes_another_snapshot() -> None:
    parent = Parent(log=ListLog(entries(1, 9)))
    parent.log.compact_to(6)
    parent.attach(9, 3)
    parent.log.compact_to(8)
    parent.feed.snapshot_finished(9, SHARD, 7)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.COPYING, AttachOutcome.COPYING]
    assert parent.last.snapshots_wanted == ((9, SHARD),)


def test_a_child_whose_snapshot_is_ahead_is_parked_until_the_parent_catches_up() -> None:
    """The parent is itself installing a snapshot, so its stored state is ahead of its commit index."""
    parent = Parent(log=ListLog(entries(1, 9)))
    parent.log.compact_to(6)
    parent.attach(9, 3)
    parent.feed.snapshot_finished(9, SHARD, 12)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.COPYING, AttachOutcome.PARKED]
    parent.commit(14, term=2)
    assert parent.outcomes(9) == [AttachOutcome.COPYING, AttachOutcome.PARKED, AttachOutcome.STREAMING]
    assert parent.given(9) == [13, 14]


def test_snapshot_finished_is_ignored_if_no_child_waits_for_a_snapshot() -> None:
    parent = Parent(log=ListLog(entries(1, 9)))
    parent.attach(9, 9)
    parent.feed.snapshot_finished(9, SHARD, 4)
    parent.feed.snapshot_finished(77, SHARD, 4)
    parent.commit(10)
    assert parent.given(9) == [10]


def test_a_slow_child_does_not_prevent_compaction_and_falls_back_to_a_snapshot() -> None:
    limits = Limits(feed_bytes_in_flight_max=3 * ENTRY_BYTES, feed_message_bytes_max=ENTRY_BYTES)
    parent = Parent(limits, ListLog(entries(1, 9)))
    parent.attach(9, 0, 0)
    assert parent.given(9) == [1, 2, 3]
    parent.log.compact_to(8)
    parent.acknowledge(9, 3)
    assert parent.outcomes(9) == [AttachOutcome.STREAMING, AttachOutcome.COPYING]
    assert parent.last.snapshots_wanted == ((9, SHARD),)


def test_a_parent_that_installs_a_snapshot_sends_one_to_its_children() -> None:
    parent = Parent(log=ListLog(entries(1, 5)))
    parent.attach(9, 5)
    parent.log.reset(30, 2)
    parent.feed.committed(SHARD, 30)
    parent.turn()
    assert parent.outcomes(9) == [AttachOutcome.STREAMING, AttachOutcome.COPYING]
