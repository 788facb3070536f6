"""A backlog is sent in small steps, in which the children take turns."""

import pytest

from shardraft.config import Limits
from shardraft.learner.feed import STEP_BYTES_MAX, STEP_ENTRIES_MAX
from shardraft.learner.messages import Attach, FeedEntries
from tests.learner.logs import SHARD, ListLog, entries
from tests.learner.parent import ENTRY_BYTES, Parent


def with_backlog(count, children=(9,), limits=None, payload_bytes=0):
    parent = Parent(limits, ListLog(entries(1, count, payload_bytes=payload_bytes)))
    for connection in children:
        parent.child(connection)
        parent.feed.attach(connection, Attach(SHARD, 0, 0, 0, 1))
    return parent


def counts(frames):
    """Return the connection and the number of entries of each message with entries."""
    return [(to, len(each.entries)) for to, messages in frames for each in messages if isinstance(each, FeedEntries)]


def steps_of_a_turn(feed):
    steps = [counts(feed.take_ready().messages)]
    while feed.has_step:
        steps.append(counts(feed.take_step()))
    return steps


@pytest.mark.parametrize(("count", "payload_bytes"), [(STEP_ENTRIES_MAX, 0), (1, STEP_BYTES_MAX)])
def test_children_take_turns_and_share_the_reads_of_the_log(count, payload_bytes):
    parent = with_backlog(2 * count, (7, 8, 9), payload_bytes=payload_bytes)
    assert steps_of_a_turn(parent.feed) == [[(child, count)] for child in (7, 8, 9, 7, 8, 9)]
    assert parent.log.reads == 2


def test_children_also_take_turns_if_there_is_time_for_only_one_step():
    feed = with_backlog(2 * STEP_ENTRIES_MAX, (8, 9)).feed
    for child in (8, 9, 8, 9):
        assert feed.next_deadline_us == 0
        assert counts(feed.take_ready().messages) == [(child, STEP_ENTRIES_MAX)]


def test_the_limit_of_a_turn_covers_all_its_steps_and_the_last_message_may_exceed_it():
    limits = Limits(feed_turn_bytes_max=2 * STEP_ENTRIES_MAX * ENTRY_BYTES + 1)
    feed = with_backlog(2 * STEP_ENTRIES_MAX, (8, 9), limits).feed
    assert [len(steps_of_a_turn(feed)) for _ in range(2)] == [3, 1]


def test_a_current_child_waits_for_one_step_of_a_neighbor_that_lacks_many_shards():
    parent = Parent()
    parent.attach(8, 0, 0)
    parent.child(9)
    for shard in range(SHARD + 1, SHARD + 5):
        parent.feed.add_shard(shard, ListLog(entries(1, STEP_ENTRIES_MAX)), STEP_ENTRIES_MAX, {}.get)
        parent.feed.attach(9, Attach(shard, 0, 0, 0, 1))
    parent.log.append(entries(1, 1))
    parent.feed.committed(SHARD, 1)
    assert (8, 1) in steps_of_a_turn(parent.feed)[1]


def test_a_step_that_finds_its_entries_compacted_starts_a_snapshot_in_the_next_turn():
    parent = with_backlog(2 * STEP_ENTRIES_MAX)
    parent.feed.take_ready()
    parent.log.reset(2 * STEP_ENTRIES_MAX, 1)
    assert counts(parent.feed.take_step()) == []
    assert parent.feed.next_deadline_us == 0
    assert parent.feed.take_ready().snapshots_wanted == ((9, SHARD),)


@pytest.mark.parametrize("end", [lambda feed: feed.detach(9), lambda feed: feed.remove_shard(SHARD)])
def test_a_backlog_ends_with_its_child_or_its_shard(end):
    feed = with_backlog(2 * STEP_ENTRIES_MAX).feed
    feed.take_ready()
    end(feed)
    assert steps_of_a_turn(feed) == [[]]
