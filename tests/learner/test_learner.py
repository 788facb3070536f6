"""How a learner handles the messages of its parent, and what it sends in return."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import Limits
from shardraft.learner.learner import Learner
from shardraft.learner.messages import (
    Attach,
    AttachOutcome,
    AttachReply,
    ChildHello,
    DescendantAddress,
    FeedAck,
    FeedEntries,
    FeedHeartbeat,
    LearnerMessage,
    ParentHello,
    Referral,
    ReferralReason,
)
from shardraft.learner.ready import Following, LearnerReady
from shardraft.levels import FEATURE_LEVEL
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.types import NO_HOST, Index
from tests.learner.logs import SHARD, ListLog, ListShard, entries, entry

US, PARENT, GRANDPARENT = 50, 20, 1
SECOND_US = 1_000_000
SHARD_MAP = attrs.evolve(ShardMap.bootstrap(b"c" * 16, (HostAddress(1, "one:1"),), shards=1), epoch=3)
HELLO = ParentHello(PARENT, 1, (GRANDPARENT, PARENT), SHARD_MAP)


class Child:
    """A learner with one shard. ``sent`` records all its messages to the parent."""

    def __init__(self, log: ListLog | None = None, shard_map: ShardMap | None = SHARD_MAP) -> None:
        self.shard = ListShard(log)
        self.learner = Learner(US, "us:1", Limits(), shard_map)
        self.learner.add_shard(self.shard)
        self.sent: list[LearnerMessage] = []
        self.ready = LearnerReady()
        self.now_us = 0

    def turn(self) -> LearnerReady:
        self.learner.tick(self.now_us)
        self.ready = self.learner.take_ready()
        self.sent += [message for _, messages in self.ready.messages for message in messages]
        return self.ready

    def connect(self, connection: int = 1) -> None:
        self.learner.connected(connection, self.now_us)
        self.turn()

    def receive(self, *messages: LearnerMessage, connection: int = 1) -> None:
        for message in messages:
            self.learner.received(connection, message, self.now_us)
            self.learner.tick(self.now_us)
        self.turn()

    def attach(self, outcome: AttachOutcome = AttachOutcome.STREAMING) -> None:
        self.connect()
        self.receive(HELLO, AttachReply(SHARD, outcome, self.shard.last_index))

    def persist(self) -> None:
        self.learner.persisted(SHARD, self.shard.last_index)
        self.turn()

    @property
    def following(self) -> Following:
        return self.learner.shards()[0].following


def feed(low: Index, high: Index, term: int = 1, commit_index: Index | None = None) -> FeedEntries:
    return FeedEntries(SHARD, high if commit_index is None else commit_index, tuple(entries(low, high, term)))


@pytest.fixture
def child() -> Child:
    """A learner that holds entries 1 to 5 of term 1 and has a parent that streams."""
    child = Child(ListLog(entries(1, 5)))
    child.attach()
    child.sent.clear()
    return child


# Connecting to the parent.


def test_a_learner_sends_its_hello_first_and_attaches_after_the_reply() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.shard.applied_hash = 0xABC
    child.connect()
    assert child.sent == [ChildHello(US, "us:1", (), FEATURE_LEVEL, 1_000)]
    assert child.learner.parent == NO_HOST
    child.receive(HELLO)
    assert child.sent[1:] == [Attach(SHARD, 5, 1, 0xABC, 3)]
    assert child.learner.parent == PARENT


def test_the_hash_is_sent_only_when_the_whole_log_is_applied() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.shard.applied_hash = 0xABC
    child.shard.last_applied = 4
    child.connect()
    child.receive(HELLO)
    assert child.sent[1:] == [Attach(SHARD, 5, 1, 0, 3)]


def test_a_learner_is_one_tier_below_its_parent_and_adds_itself_to_the_path() -> None:
    child = Child()
    assert (child.learner.tier, child.learner.hello) == (None, None)
    child.attach()
    assert child.learner.tier == 2
    assert child.learner.hello == ParentHello(US, 2, (GRANDPARENT, PARENT, US), SHARD_MAP, FEATURE_LEVEL)


def test_a_learner_that_loses_its_parent_still_announces_the_same_position(child: Child) -> None:
    hello = child.learner.hello
    child.learner.disconnected(1, child.now_us)
    assert child.learner.parent == 0
    assert child.learner.hello is hello


def test_a_learner_disconnects_if_it_is_in_its_parents_path() -> None:
    child = Child()
    child.connect()
    child.receive(ParentHello(PARENT, 2, (GRANDPARENT, US, PARENT), SHARD_MAP))
    assert child.ready.closes == (1,)
    assert child.learner.parent == NO_HOST
    assert child.learner.hello is None


def test_a_parent_that_changes_its_id_closes_the_link(child: Child) -> None:
    child.receive(attrs.evolve(HELLO, parent=60, path=(GRANDPARENT, 60)))
    assert child.ready.closes == (1,)


def test_a_loop_that_arises_later_closes_the_link(child: Child) -> None:
    child.receive(ParentHello(PARENT, 3, (GRANDPARENT, US, 60, PARENT), SHARD_MAP))
    assert child.ready.closes == (1,)


def test_a_new_learner_gets_the_shard_map_from_its_parent() -> None:
    learner = Learner(US, "us:1", Limits())
    learner.connected(1, 0)
    learner.received(1, HELLO, 0)
    learner.tick(0)
    ready = learner.take_ready()
    assert ready.shard_map == SHARD_MAP
    assert learner.shard_map == SHARD_MAP
    learner.add_shard(ListShard())
    learner.tick(0)
    assert learner.take_ready().messages == ((1, (Attach(SHARD, 0, 0, 0, 3),)),)


def test_a_later_map_is_adopted_and_an_earlier_one_is_ignored(child: Child) -> None:
    assert child.ready.shard_map is None, "the same epoch is no news"
    child.receive(attrs.evolve(HELLO, shard_map=attrs.evolve(SHARD_MAP, epoch=2)))
    assert child.ready.shard_map is None
    later = attrs.evolve(SHARD_MAP, epoch=4)
    child.receive(attrs.evolve(HELLO, shard_map=later))
    assert child.ready.shard_map == later
    assert child.learner.hello is not None
    assert child.learner.hello.shard_map == later


def test_the_link_to_a_parent_of_another_cluster_is_closed() -> None:
    child = Child()
    child.connect()
    child.receive(attrs.evolve(HELLO, shard_map=attrs.evolve(SHARD_MAP, cluster_id=b"d" * 16, epoch=9)))
    assert child.ready.closes == (1,)
    assert child.learner.shard_map == SHARD_MAP


def test_descendants_are_sent_only_when_they_change_or_a_link_opens(child: Child) -> None:
    below = (DescendantAddress(60, "below:1", 3, US),)
    child.learner.set_descendants(below)
    child.turn()
    assert child.sent == [ChildHello(US, "us:1", below, FEATURE_LEVEL, 1_000)]
    child.learner.set_descendants(below)
    child.turn()
    assert len(child.sent) == 1
    child.learner.disconnected(1, child.now_us)
    child.connect(2)
    assert child.sent[1:] == [ChildHello(US, "us:1", below, FEATURE_LEVEL, 1_000)]


# Entries.


def test_entries_that_follow_the_log_are_accepted(child: Child) -> None:
    child.receive(feed(6, 8, commit_index=12))
    assert child.shard.last_index == 8
    assert child.shard.parent_commit_index == 12
    assert child.learner.shards()[0].parent_commit_index == 12


def test_duplicate_entries_are_dropped(child: Child) -> None:
    child.receive(feed(6, 8))
    child.receive(feed(6, 8), feed(4, 7), feed(7, 10), feed(7, 10))
    assert child.shard.log.kept == entries(1, 10)
    assert child.ready.closes == ()


def test_a_gap_closes_the_link_and_nothing_is_accepted(child: Child) -> None:
    child.receive(feed(7, 9))
    assert child.ready.closes == (1,)
    assert child.shard.last_index == 5
    child.receive(feed(6, 9))
    assert child.shard.last_index == 5, "the link is gone"


def test_after_a_gap_the_next_link_resumes_where_the_log_ends(child: Child) -> None:
    child.receive(feed(7, 9))
    child.connect(2)
    child.receive(HELLO, connection=2)
    assert child.sent[-1] == Attach(SHARD, 5, 1, 0, 3)
    child.receive(AttachReply(SHARD, AttachOutcome.STREAMING, 9), feed(6, 9), connection=2)
    assert child.shard.last_index == 9


@pytest.mark.parametrize(
    "wrong",
    [
        FeedEntries(SHARD, 9, (entry(6), entry(8))),
        FeedEntries(SHARD, 9, (entry(6, 3), entry(7, 2))),
        FeedEntries(SHARD, 9, (entry(5, 2), entry(6, 2))),
    ],
    ids=["a hole inside", "a falling term", "another entry at our last index"],
)
def test_entries_that_do_not_fit_the_log_close_the_link(child: Child, wrong: FeedEntries) -> None:
    child.receive(wrong)
    assert child.ready.closes == (1,)
    assert child.shard.last_index == 5


def test_a_term_below_that_of_the_last_entry_closes_the_link() -> None:
    child = Child(ListLog(entries(1, 5, term=4)))
    child.attach()
    child.receive(feed(6, 7, term=3))
    assert child.ready.closes == (1,)


def test_late_messages_from_a_closed_link_are_ignored(child: Child) -> None:
    child.learner.disconnected(1, child.now_us)
    child.connect(2)
    child.receive(feed(6, 8), connection=1)
    assert child.shard.last_index == 5
    child.learner.disconnected(1, child.now_us)
    child.receive(HELLO, AttachReply(SHARD, AttachOutcome.STREAMING, 8), feed(6, 8), connection=2)
    assert child.shard.last_index == 8


def test_a_message_that_no_parent_sends_closes_the_link(child: Child) -> None:
    child.receive(FeedAck(SHARD, 5))
    assert child.ready.closes == (1,)


def test_heartbeats_move_no_cursor(child: Child) -> None:
    child.receive(FeedHeartbeat(((SHARD, 100), (SHARD + 1, 3))))
    assert child.shard.last_index == 5
    assert child.learner.shards()[0].parent_commit_index == 100
    child.receive(feed(6, 6, commit_index=100))
    assert child.shard.last_index == 6


# Acknowledgements.


def test_entries_are_acknowledged_when_they_are_persisted_and_not_before(child: Child) -> None:
    child.receive(feed(6, 8))
    assert child.sent == []
    child.learner.persisted(SHARD, 7)
    child.turn()
    child.learner.persisted(SHARD, 8)
    child.learner.persisted(SHARD, 8)
    child.turn()
    assert child.sent == [FeedAck(SHARD, 7), FeedAck(SHARD, 8)]


def test_entries_from_an_old_link_are_not_acknowledged_on_the_next(child: Child) -> None:
    child.receive(feed(6, 8))
    child.learner.disconnected(1, child.now_us)
    child.connect(2)
    child.receive(HELLO, connection=2)
    child.sent.clear()
    child.persist()
    assert child.sent == [], "the attach said it"


def test_an_ack_that_is_pending_when_its_link_closes_is_not_sent_on_the_next(child: Child) -> None:
    child.receive(feed(6, 8))
    child.learner.persisted(SHARD, 8)
    child.learner.disconnected(1, child.now_us)
    child.connect(2)
    assert child.sent == [ChildHello(US, "us:1", (), FEATURE_LEVEL, 1_000)]


# Attach outcomes.


def test_a_parked_learner_keeps_serving_and_resumes_when_its_parent_catches_up() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.PARKED)
    assert child.following is Following.PARKED
    assert child.learner.is_following
    assert not child.learner.has_diverged(SHARD)
    child.receive(AttachReply(SHARD, AttachOutcome.STREAMING, 7), feed(6, 7))
    assert (child.following, child.shard.last_index) == (Following.STREAMING, 7)


def test_a_diverged_shard_stays_diverged_and_accepts_no_entries_on_any_link() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.DIVERGED)
    assert child.learner.has_diverged(SHARD)
    assert [log_event.what for log_event in child.ready.log_events if log_event.shard == SHARD] == [
        "diverged at index 5"
    ]
    child.receive(AttachReply(SHARD, AttachOutcome.STREAMING, 9), feed(6, 7))
    child.learner.disconnected(1, child.now_us)
    child.sent.clear()
    child.connect(2)
    child.receive(HELLO, connection=2)
    assert child.sent == [ChildHello(US, "us:1", (), FEATURE_LEVEL, 1_000)]
    assert child.learner.has_diverged(SHARD)
    assert child.shard.last_index == 5


def test_a_learner_accepts_the_entries_after_a_snapshot() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.COPYING)
    assert child.learner.snapshot_source(1, SHARD) == PARENT
    assert not child.learner.is_following
    child.shard.log.reset(40, 2)
    child.learner.snapshot_installed(SHARD)
    child.receive(AttachReply(SHARD, AttachOutcome.STREAMING, 42), feed(41, 42, term=2))
    assert child.shard.last_index == 42
    child.sent.clear()
    child.persist()
    assert child.sent == [FeedAck(SHARD, 42)]


def test_a_learner_declines_a_referral_by_the_neighbor_that_it_was_referred_to() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.COPYING)
    child.receive(Referral(ReferralReason.SNAPSHOT, SHARD, ("neighbor:1",)))
    child.learner.connected(2, child.now_us, "neighbor:1")
    child.receive(attrs.evolve(HELLO, parent=200, tier=1, path=(PARENT, 200)), connection=2)
    child.receive(AttachReply(SHARD, AttachOutcome.COPYING, 40), connection=2)
    assert child.learner.snapshot_source(2, SHARD) == 200
    child.receive(Referral(ReferralReason.SNAPSHOT, SHARD, ("other:1",)), connection=2)
    assert child.ready.messages == ((2, (Attach(SHARD, 5, 1, 0, 3),)),)


def test_a_learner_stays_connected_to_report_that_it_cannot_store_the_snapshot_of_a_neighbor() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.COPYING)
    child.receive(Referral(ReferralReason.SNAPSHOT, SHARD, ("neighbor:1",)))
    child.learner.set_storage_failure(SHARD, "the disk is full")
    for _ in range(20):  # The backoff grows to its limit.
        child.learner.snapshot_failed(SHARD, child.now_us)
    child.learner.disconnected(1, child.now_us)
    child.connect(2)
    child.receive(HELLO, connection=2)
    for _ in range(30):
        child.now_us += SECOND_US
        child.receive(HELLO, connection=2)
        assert child.ready.closes == ()


def test_a_storage_failure_is_reported_until_the_shard_advances(child: Child) -> None:
    child.learner.set_storage_failure(SHARD, "the disk is full")
    child.turn()
    assert (child.following, child.sent[-1].pause_reason) == (Following.PAUSED, "the disk is full")
    child.receive(feed(6, 7))
    child.learner.set_pause_reason("", child.now_us)
    child.turn()
    assert (child.following, child.sent[-1].pause_reason) == (Following.STREAMING, "")


def test_a_shard_neither_attaches_nor_accepts_entries_while_installing_a_snapshot() -> None:
    child = Child(ListLog(entries(1, 5)))
    child.attach(AttachOutcome.COPYING)
    child.shard.installing = True
    child.receive(feed(6, 7))
    child.learner.disconnected(1, child.now_us)
    child.sent.clear()
    child.connect(2)
    child.receive(HELLO, connection=2)
    assert child.sent == [ChildHello(US, "us:1", (), FEATURE_LEVEL, 1_000)]
    assert child.shard.last_index == 5
    child.shard.log.reset(40, 2)
    child.shard.installing = False
    child.learner.snapshot_installed(SHARD)
    child.turn()
    assert child.sent[1:] == [Attach(SHARD, 40, 2, 0, 3)]


def test_an_attach_is_retried_after_unknown_shard() -> None:
    child = Child()
    child.attach(AttachOutcome.UNKNOWN_SHARD)
    asked = len(child.sent)
    assert not child.learner.is_following
    assert 0 < child.learner.next_deadline_us < SECOND_US
    child.now_us = child.learner.next_deadline_us
    child.turn()
    assert child.sent[asked:] == [Attach(SHARD, 0, 0, 0, 3)]


# Timeouts.


def test_the_link_to_a_silent_parent_times_out(child: Child) -> None:
    child.now_us = 600_000
    child.receive(FeedHeartbeat(()))
    assert child.learner.next_deadline_us == 1_600_000
    child.learner.tick(1_599_999)
    assert child.turn().closes == ()
    child.learner.tick(1_600_000)
    assert child.turn().closes == (1,)
    assert child.following is Following.DETACHED


def test_part_of_a_message_resets_the_link_timeout(child: Child) -> None:
    silence_us = Limits().silence_ms_max * 1000
    for _ in range(1, 9):
        child.now_us += silence_us - 1
        child.learner.data_received(1, child.now_us)
        child.learner.tick(child.now_us)
    assert child.turn().closes == ()
    child.learner.data_received(2, child.now_us + silence_us)
    child.learner.tick(child.now_us + silence_us)
    assert child.turn().closes == (1,), "another link says nothing of this one"


def test_the_link_times_out_if_the_parent_never_answers_the_hello() -> None:
    child = Child()
    child.connect()
    child.learner.tick(SECOND_US)
    assert child.turn().closes == (1,)


def test_an_idle_learner_has_no_output(child: Child) -> None:
    assert child.turn() == LearnerReady()


@pytest.mark.parametrize("lacks", ["entries", "proofs"])
@pytest.mark.parametrize(("backlog", "searches"), [(0, True), (99, False)])
def test_a_shard_that_waits_behind_the_backlog_of_another_keeps_its_parent(backlog, searches, lacks) -> None:
    shard_map = attrs.evolve(ShardMap.bootstrap(b"c" * 16, (HostAddress(1, "one:1"),), shards=2), epoch=3)
    child, dials = Child(shard_map=shard_map), []
    child.learner.add_shard(ListShard(shard=2))
    child.connect()
    replies = AttachReply(SHARD, AttachOutcome.STREAMING, backlog), AttachReply(2, AttachOutcome.STREAMING, 99)
    child.receive(attrs.evolve(HELLO, shard_map=shard_map, level=FEATURE_LEVEL), *replies)
    for index in range(1, 90):
        child.now_us += SECOND_US // 10
        if lacks == "entries":
            child.learner.proof_received(1, 2, index, 99, child.now_us)
        else:
            child.learner.proof_requested(2, index, child.now_us)
        child.receive(feed(index, index, commit_index=max(index, backlog)))
        dials += child.ready.dials
    assert bool(dials) is searches
