"""A host's outbound snapshot transfers: queueing, shared snapshots, retention and the bandwidth limit."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.host.events import SnapshotSpooled
from shardraft.host.messages import DelegatedChunk, SnapshotChunk, SnapshotChunkReply
from shardraft.host.snapshots.outbound import PROGRESS_US, OutboundSnapshots, SnapshotsReady
from shardraft.host.snapshots.transfer import SnapshotTarget
from shardraft.host.turn import DropSnapshot, SpoolSnapshot
from shardraft.types import Index, ShardId

SECOND_US = 1_000_000
FIRST_ID = 5 << 32


class Source:
    """A sending host whose snapshots have two chunks and index ``index``. If ``spools``, they are spooled at once."""

    def __init__(self, limits: Limits | None = None, *, spools: bool = True) -> None:
        self.first_index: dict[ShardId, Index] = {}
        self.spools = spools
        self.index = 100
        self.now_us = 0
        self.commands: list[SpoolSnapshot | DropSnapshot] = []
        self.outbound = OutboundSnapshots(
            limits or Limits(),
            FIRST_ID,
            lambda snapshot_id, number: b"data",
            lambda shard: self.first_index.get(shard, 1),
        )

    def want(self, *targets: SnapshotTarget) -> SnapshotsReady:
        for target in targets:
            self.outbound.want(target, self.now_us)
        return self.turn()

    def turn(self) -> SnapshotsReady:
        ready = self.outbound.take_ready(self.now_us)
        self.commands += ready.commands
        for command in ready.commands:
            if self.spools and isinstance(command, SpoolSnapshot):
                self.spooled(command)
        return ready

    def spooled(self, command: SpoolSnapshot) -> None:
        self.outbound.spooled(SnapshotSpooled(self.now_us, command.shard, command.snapshot_id, self.index, 4, 2))

    def later(self, seconds: int) -> SnapshotsReady:
        self.now_us += seconds * SECOND_US
        self.outbound.tick(self.now_us)
        return self.turn()

    def reply(
        self, target: SnapshotTarget, snapshot_id: int, next_number: int, *, refused: bool = False
    ) -> SnapshotsReady:
        reply = SnapshotChunkReply(
            target.shard, target.term, target.to_replica, target.from_replica, snapshot_id, next_number, refused
        )
        if target.connection:
            self.outbound.reply_of_child(target.connection, reply, self.now_us)
        else:
            self.outbound.reply_of_follower(target.host, reply, self.now_us)
        return self.turn()


def learner(connection: int, shard: ShardId = 7) -> SnapshotTarget:
    return SnapshotTarget(shard, connection=connection)


FOLLOWER = SnapshotTarget(7, host=3, term=5, from_replica=1, to_replica=3)


def test_a_snapshot_is_spooled_then_sent_then_reported_as_finished() -> None:
    source = Source(spools=False)
    assert source.want(FOLLOWER).commands == (SpoolSnapshot(7, FIRST_ID),)
    assert source.outbound.is_spooling(7)
    assert source.turn().chunks == ()
    source.spooled(SpoolSnapshot(7, FIRST_ID))
    assert source.outbound.index_in_flight_to(7, 3) == 100
    ready = source.turn()
    assert [(target, chunk.number, chunk.to_replica) for target, chunk in ready.chunks] == [
        (FOLLOWER, 0, 3),
        (FOLLOWER, 1, 3),
    ]
    ready = source.reply(FOLLOWER, FIRST_ID, 2)
    assert ready.finished == ((FOLLOWER, 100),)
    assert source.outbound.index_in_flight_to(7, 3) == 0
    assert source.turn().finished == (), "it is said once"


def test_a_long_transfer_logs_its_progress_at_intervals() -> None:
    source = Source()
    source.want(FOLLOWER)
    source.turn()
    source.now_us += PROGRESS_US
    (event,) = source.reply(FOLLOWER, FIRST_ID, 1).log_events
    assert event.what == "copy at index 100 is 50 % sent, to host 3"
    assert not source.reply(FOLLOWER, FIRST_ID, 1).log_events


def test_entries_above_a_snapshot_are_needed_from_before_it_is_made_until_it_is_dropped() -> None:
    source = Source(spools=False)
    assert source.outbound.needed_above(7) is None
    source.want(learner(1))
    assert source.outbound.needed_above(7) == 0, "its index is not known yet"
    assert source.outbound.needed_above(8) is None
    source.spooled(SpoolSnapshot(7, FIRST_ID))
    assert source.outbound.needed_above(7) == 100
    source.turn()
    source.reply(learner(1), FIRST_ID, 2)
    source.later(9)
    assert source.outbound.needed_above(7) == 100, "the receiver looks for what follows it"
    source.later(1)
    assert source.outbound.needed_above(7) is None


def test_entries_above_a_snapshot_that_was_refused_are_not_needed() -> None:
    source = Source()
    source.want(learner(1))
    source.outbound.forget_connection(1, 0)
    assert source.outbound.needed_above(7) == 100
    source.want(learner(2))
    source.reply(learner(2), FIRST_ID, 0, refused=True)
    assert source.outbound.needed_above(7) is None


def test_receivers_of_one_shard_share_one_snapshot() -> None:
    source = Source()
    source.want(FOLLOWER, learner(9))
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)]
    assert {chunk.snapshot_id for _, chunk in source.turn().chunks} == {FIRST_ID}


def test_transfers_beyond_snapshots_max_wait_for_a_free_slot() -> None:
    source = Source(Limits(snapshots_max=2))
    source.want(learner(1), learner(2), learner(3), learner(4))
    assert sorted({target.connection for target, _ in source.turn().chunks}) == [1, 2]
    ready = source.reply(learner(2), FIRST_ID, 2)
    assert {target.connection for target, _ in ready.chunks} == {3}
    source.outbound.forget_connection(1, 0)
    source.outbound.forget_connection(3, 0)
    assert {target.connection for target, _ in source.turn().chunks} == {4}


def test_requesting_a_transfer_that_is_in_progress_changes_nothing() -> None:
    source = Source()
    source.want(FOLLOWER, FOLLOWER)
    source.turn()
    assert source.want(FOLLOWER).chunks == ()
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)]


def test_a_new_term_restarts_the_transfer_with_the_same_snapshot() -> None:
    source = Source()
    source.want(FOLLOWER)
    source.turn()
    newer = SnapshotTarget(7, host=3, term=6, from_replica=1, to_replica=3)
    ready = source.want(newer)
    assert {(chunk.term, chunk.snapshot_id) for _, chunk in ready.chunks} == {(6, FIRST_ID)}
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)]


def test_a_snapshot_is_kept_for_a_while_so_that_a_transfer_can_resume_on_a_new_link() -> None:
    source = Source()
    source.want(learner(1))
    source.outbound.forget_connection(1, source.now_us)
    source.later(9)
    ready = source.want(learner(2))
    assert {chunk.snapshot_id for _, chunk in ready.chunks} == {FIRST_ID}
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)]


def test_a_snapshot_without_receivers_is_eventually_dropped() -> None:
    source = Source()
    source.want(learner(1))
    source.reply(learner(1), FIRST_ID, 2)
    assert source.outbound.next_deadline_us == 10 * SECOND_US
    assert source.later(9).commands == ()
    assert source.later(1).commands == (DropSnapshot(FIRST_ID),)
    assert source.outbound.next_deadline_us is None
    assert source.turn() == SnapshotsReady()


def test_a_snapshot_is_not_reused_once_the_entry_after_it_is_compacted() -> None:
    source = Source()
    source.want(learner(1))
    source.first_index[7] = 101
    source.want(learner(2))
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)], "entry 101 follows index 100"
    source.outbound.forget_connection(2, 0)
    source.first_index[7] = 102
    source.index = 150
    source.want(learner(2))
    assert source.commands[1:] == [SpoolSnapshot(7, FIRST_ID + 1)]
    source.turn()
    source.outbound.forget_connection(1, 0)
    source.turn()
    assert source.commands[2:] == [DropSnapshot(FIRST_ID)], "the former one went when its last receiver did"


def test_a_refused_snapshot_is_not_offered_again() -> None:
    source = Source()
    source.want(learner(1))
    assert source.reply(learner(1), FIRST_ID, 0, refused=True).failed == (learner(1),)
    assert source.commands[1:] == [DropSnapshot(FIRST_ID)]
    source.want(learner(1))
    assert source.commands[2:] == [SpoolSnapshot(7, FIRST_ID + 1)]


def test_a_silent_receiver_loses_its_slot_to_the_next_receiver() -> None:
    source = Source(Limits(snapshots_max=1))
    source.want(learner(1), learner(2))
    source.turn()
    *waited, last = [source.later(1) for _ in range(10)]
    assert [ready.failed for ready in waited] == [()] * 9
    assert last.failed == (learner(1),)
    assert {target.connection for target, _ in last.chunks} == {2}
    assert source.reply(learner(2), FIRST_ID, 2).finished == ((learner(2), 100),)


def test_losing_leadership_ends_transfers_to_followers_but_not_to_learners() -> None:
    source = Source()
    source.want(FOLLOWER, learner(9))
    source.outbound.forget_followers(7, 0)
    source.outbound.forget_followers(8, 0)
    assert {target for target, _ in source.turn().chunks} == {learner(9)}
    assert source.reply(FOLLOWER, FIRST_ID, 2).finished == ()


def test_a_receiver_that_disconnects_while_queued_is_sent_nothing() -> None:
    source = Source(Limits(snapshots_max=1))
    source.want(learner(1), learner(2))
    source.outbound.forget_connection(2, 0)
    source.reply(learner(1), FIRST_ID, 2)
    assert source.turn().chunks == ()


def test_a_snapshot_whose_receiver_disconnected_during_spooling_is_dropped() -> None:
    source = Source(spools=False)
    source.want(learner(1))
    source.outbound.forget_connection(1, 0)
    source.spooled(SpoolSnapshot(7, FIRST_ID))
    assert source.later(10).commands == (DropSnapshot(FIRST_ID),)
    source.spooled(SpoolSnapshot(7, FIRST_ID))
    assert source.turn().commands == ()


# The bandwidth limit.


class Receivers:
    """``count`` learners that acknowledge every chunk at once, and a host that sends to them within ``limits``."""

    def __init__(self, count: int, *, chunks: int, chunk_bytes: int, limits: Limits) -> None:
        self.now_us = 0
        self.sent: list[tuple[int, int, int]] = []
        """The time, connection and size in bytes of each chunk that was sent."""
        self.finished_us: dict[int, int] = {}
        self.chunks = chunks
        data = b"." * chunk_bytes
        self.outbound = OutboundSnapshots(limits, FIRST_ID, lambda snapshot_id, number: data, lambda shard: 1)
        for connection in range(1, count + 1):
            self.outbound.want(learner(connection), 0)

    def run_until(self, end_us: int) -> None:
        """Run the sender's turns until ``end_us``, or until it has no deadline left."""
        while self.now_us <= end_us:
            self.outbound.tick(self.now_us)
            ready = self.outbound.take_ready(self.now_us)
            for command in ready.commands:
                if isinstance(command, SpoolSnapshot):
                    self.outbound.spooled(SnapshotSpooled(self.now_us, 7, command.snapshot_id, 100, 4, self.chunks))
            assert not ready.failed
            for target, _ in ready.finished:
                self.finished_us[target.connection] = self.now_us
            for target, chunk in ready.chunks:
                self.sent.append((self.now_us, target.connection, len(chunk.data)))
                reply = SnapshotChunkReply(7, 0, 0, 0, chunk.snapshot_id, chunk.number + 1)
                self.outbound.reply_of_child(target.connection, reply, self.now_us)
            if not (ready.commands or ready.chunks):
                due_us = self.outbound.next_deadline_us
                if due_us is None:
                    return
                self.now_us = max(due_us, self.now_us + 1)


def test_all_transfers_together_use_the_full_bandwidth_but_no_more() -> None:
    limits = Limits(snapshot_bytes_per_second_max=1_000_000, snapshots_max=2)
    receivers = Receivers(2, chunks=500, chunk_bytes=3_000, limits=limits)
    receivers.run_until(60 * SECOND_US)
    first_us, last_us = receivers.sent[0][0], receivers.sent[-1][0]
    assert len(receivers.sent) == 1000
    assert last_us - first_us == pytest.approx(3 * SECOND_US, rel=0.03)
    for position, (begin_us, _, _) in enumerate(receivers.sent):
        within = [size for at_us, _, size in receivers.sent[position : position + 200] if at_us <= begin_us + 100_000]
        assert sum(within) <= 100_000 + 50_000 + 3_000


def test_receivers_share_the_bandwidth_evenly() -> None:
    limits = Limits(snapshot_bytes_per_second_max=100_000, snapshots_max=3)
    receivers = Receivers(3, chunks=1000, chunk_bytes=5_000, limits=limits)
    receivers.run_until(10 * SECOND_US)
    counts = [sum(1 for _, to, _ in receivers.sent if to == connection) for connection in (1, 2, 3)]
    assert max(counts) - min(counts) <= 1
    assert sum(counts) == pytest.approx(200, rel=0.05)


def test_a_receiver_whose_chunks_wait_for_bandwidth_is_not_silent() -> None:
    """The bandwidth allows one chunk every twenty seconds, which is longer than the silence timeout."""
    limits = Limits(snapshot_bytes_per_second_max=50, snapshot_silence_ms_max=10_000)
    receivers = Receivers(1, chunks=4, chunk_bytes=1_000, limits=limits)
    receivers.run_until(100 * SECOND_US)
    assert [at_us // SECOND_US for at_us, _, _ in receivers.sent] == [0, 19, 39, 59]
    assert receivers.finished_us.keys() == {1}


def test_the_silence_timeout_starts_at_the_first_unacknowledged_chunk() -> None:
    source = Source(Limits(snapshot_bytes_per_second_max=2, snapshots_max=1))
    source.want(learner(1))
    waited = [source.later(1) for _ in range(12)]
    assert [bool(ready.chunks) for ready in waited[:2]] == [True, False]
    assert [bool(ready.failed) for ready in waited] == [False] * 10 + [True, False]


def test_without_a_bandwidth_limit_chunks_are_sent_at_once() -> None:
    receivers = Receivers(1, chunks=1000, chunk_bytes=100_000, limits=Limits(snapshot_bytes_per_second_max=0))
    receivers.run_until(SECOND_US)
    assert receivers.finished_us == {1: 0}
    receivers = Receivers(1, chunks=1000, chunk_bytes=100_000, limits=Limits(snapshot_bytes_per_second_max=1 << 20))
    receivers.run_until(SECOND_US)
    assert receivers.finished_us == {}


def delegated(index_min: Index, delegation_id: int = 9) -> SnapshotTarget:
    return SnapshotTarget(
        7, host=4, term=5, from_replica=2, to_replica=4, delegation_id=delegation_id, index_min=index_min
    )


def test_a_delegated_transfer_reuses_a_snapshot_based_on_index_min_not_on_the_local_log() -> None:
    source = Source()
    source.want(learner(1))
    source.first_index[7] = 200
    source.want(delegated(100))
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)], "the snapshot at 100 is shared"
    source.index = 150
    source.want(delegated(101, delegation_id=10))
    assert source.commands[1:] == [SpoolSnapshot(7, FIRST_ID + 1)]


def test_a_delegated_transfer_does_not_share_a_spooling_snapshot_that_may_be_too_old() -> None:
    source = Source(spools=False)
    source.first_index[7] = 51
    source.want(learner(1))
    source.want(delegated(50))
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)], "as much was flushed when it was begun"
    source.want(delegated(51, delegation_id=10))
    assert source.commands[1:] == [SpoolSnapshot(7, FIRST_ID + 1)]
    source.index = 50
    source.spooled(SpoolSnapshot(7, FIRST_ID))
    source.index = 51
    source.spooled(SpoolSnapshot(7, FIRST_ID + 1))
    sent = {target: chunk.index for target, chunk in source.turn().chunks}
    assert sent == {learner(1): 50, delegated(51, delegation_id=10): 51}


def test_chunks_of_a_delegated_transfer_carry_the_delegation_id() -> None:
    source = Source()
    source.want(delegated(100), FOLLOWER)
    chunks = [chunk for _, chunk in source.turn().chunks]
    assert {chunk.delegation_id for chunk in chunks if isinstance(chunk, DelegatedChunk)} == {9}
    assert {chunk.to_replica: type(chunk) for chunk in chunks} == {4: DelegatedChunk, 3: SnapshotChunk}


def test_a_host_is_full_while_another_transfer_would_have_to_wait() -> None:
    source = Source(Limits(snapshots_max=2))
    source.want(FOLLOWER)
    assert not source.outbound.is_full
    source.want(delegated(1))
    assert source.outbound.is_full
    source.outbound.forget_follower(7, 4, source.now_us)
    assert not source.outbound.is_full


def test_a_followers_snapshot_does_not_wait_for_those_of_learners() -> None:
    source = Source(Limits(snapshots_max=2))
    source.want(learner(1), learner(2), learner(3))
    source.turn()
    assert not source.outbound.is_full
    assert {target for target, _ in source.want(FOLLOWER).chunks} == {FOLLOWER}


def test_a_snapshot_that_a_learner_has_in_part_is_kept_for_snapshot_resume_ms() -> None:
    source = Source()
    source.want(learner(1))
    source.turn()
    source.reply(learner(1), FIRST_ID, 1)
    source.outbound.forget_connection(1, 0)
    assert source.later(Limits().snapshot_resume_ms // 1000 - 1).commands == ()
    assert source.later(1).commands == (DropSnapshot(FIRST_ID),)
