"""Snapshots that cannot be spooled or read back: which transfers fail, and when the next attempt is made."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed
from shardraft.host.events import SnapshotNotSpooled, SnapshotSpooled
from shardraft.host.snapshots.outbound import OutboundSnapshots
from shardraft.host.turn import DropSnapshot, SnapshotImpossible, SpoolSnapshot
from tests.host.test_outbound_snapshots import FIRST_ID, FOLLOWER, SECOND_US, Source, learner


def test_a_snapshot_that_cannot_be_spooled_fails_for_all_targets_and_is_not_retried_at_once() -> None:
    source = Source(Limits(snapshot_again_ms_min=5_000, snapshot_again_ms_max=15_000), spools=False)
    source.want(FOLLOWER, learner(9))
    source.outbound.not_spooled(SnapshotNotSpooled(0, 7, FIRST_ID, "no room"))
    ready = source.turn()
    assert ready.failed == (FOLLOWER, learner(9))
    assert ready.log_events == (SnapshotImpossible(7, 1, "no room"),)
    assert not source.outbound.can_make_snapshot(7)
    assert source.outbound.can_make_snapshot(8)
    assert source.outbound.needed_above(7) is None
    assert source.want(learner(9)).failed == (learner(9),)
    assert source.outbound.next_deadline_us == 5 * SECOND_US
    assert source.later(4).available == ()
    assert source.later(1).available == (7,)
    assert source.commands == [SpoolSnapshot(7, FIRST_ID)]
    source.want(learner(9))
    assert source.commands[1:] == [SpoolSnapshot(7, FIRST_ID + 1)]


def test_the_snapshot_backoff_doubles_up_to_its_limit_and_resets_after_a_transfer() -> None:
    source = Source(Limits(snapshot_again_ms_min=5_000, snapshot_again_ms_max=15_000), spools=False)
    waits = []
    for number in range(4):
        source.want(learner(9))
        source.outbound.not_spooled(SnapshotNotSpooled(source.now_us, 7, FIRST_ID + number, "no room"))
        source.turn()
        due_us = source.outbound.next_deadline_us
        assert due_us is not None
        waits.append((due_us - source.now_us) // SECOND_US)
        source.later(waits[-1])
    assert waits == [5, 10, 15, 15]
    source.spools = True
    source.want(learner(9))
    source.turn()
    assert source.reply(learner(9), FIRST_ID + 4, 2).finished
    source.spools = False
    source.first_index[7] = 200
    source.want(learner(9))
    source.outbound.not_spooled(SnapshotNotSpooled(source.now_us, 7, FIRST_ID + 5, "no room"))
    assert source.turn().log_events == (SnapshotImpossible(7, 1, "no room"),)


def test_a_snapshot_that_cannot_be_read_back_fails_and_is_dropped() -> None:
    def read_chunk(snapshot_id: int, number: int) -> bytes:
        raise SnapshotFailed("cannot be read")

    outbound = OutboundSnapshots(Limits(), FIRST_ID, read_chunk, lambda shard: 1)
    outbound.want(learner(9), 0)
    outbound.take_ready(0)
    outbound.spooled(SnapshotSpooled(0, 7, FIRST_ID, 100, 4, 2))
    assert outbound.take_ready(0).chunks == ()
    assert outbound.next_deadline_us == 0
    ready = outbound.take_ready(0)
    assert ready.failed == (learner(9),)
    assert ready.commands == (DropSnapshot(FIRST_ID),)
    assert not outbound.can_make_snapshot(7)


def test_removing_a_shard_clears_its_snapshot_backoff() -> None:
    source = Source(spools=False)
    source.want(learner(9))
    assert not source.outbound.leave(7, 0)
    source.outbound.not_spooled(SnapshotNotSpooled(0, 7, FIRST_ID, "no room"))
    assert source.outbound.leave(7, 0)
    assert source.outbound.can_make_snapshot(7)


def test_the_maximum_snapshot_backoff_must_not_be_below_the_minimum() -> None:
    with pytest.raises(ValueError, match="snapshot_again_ms_max must be at least"):
        Limits(snapshot_again_ms_min=2, snapshot_again_ms_max=1)
