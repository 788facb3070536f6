"""A leader's ``Progress`` for one follower, in the states PROBE, REPLICATE and SNAPSHOT."""

from __future__ import annotations

from shardraft.config import RaftConfig
from shardraft.raft.progress import Progress, ProgressState
from shardraft.types import Index

QUIET_US = 50_000
CONFIG = RaftConfig(in_flight_messages_max=3, in_flight_bytes_max=1000)


def probing(next_index: Index = 11) -> Progress:
    return Progress(2, next_index, CONFIG, now_us=0)


def replicating(match_index: Index = 10) -> Progress:
    progress = probing(match_index + 1)
    progress.acknowledged(match_index)
    assert progress.state is ProgressState.REPLICATE
    return progress


def in_flight(progress: Progress) -> tuple[int, int]:
    """The number of unacknowledged messages, and their entry bytes."""
    return len(progress._in_flight), progress._in_flight_bytes


def test_a_probe_is_sent_once_until_it_is_answered() -> None:
    progress = probing()
    assert progress.wants_append(last_index=10)
    progress.sent(10, 0, 0, now_us=0)
    assert not progress.wants_append(last_index=12)


def test_a_probe_is_repeated_on_a_heartbeat_reply_after_a_quiet_period() -> None:
    progress = probing()
    progress.sent(10, 0, 0, now_us=0)
    assert not progress.heartbeat_answered(10, QUIET_US, now_us=QUIET_US - 1)
    assert not progress.wants_append(10)
    assert progress.heartbeat_answered(10, QUIET_US, now_us=QUIET_US)
    assert progress.wants_append(10)


def test_a_matching_probe_begins_to_replicate() -> None:
    progress = probing()
    progress.sent(10, 0, 0, now_us=0)
    assert progress.acknowledged(10)
    assert (progress.state, progress.match_index, progress.next_index) == (ProgressState.REPLICATE, 10, 11)


def test_a_probe_that_matches_at_index_0_begins_to_replicate_too() -> None:
    progress = probing(1)
    assert not progress.acknowledged(0), "nothing is matched by it"
    assert (progress.state, progress.next_index) == (ProgressState.REPLICATE, 1)


def test_an_acknowledgement_below_the_match_index_does_not_end_probing() -> None:
    """Such an acknowledgement was sent before the event that made the leader probe again."""
    progress = replicating(10)
    progress.become_probe()
    assert not progress.acknowledged(5)
    assert (progress.state, progress.match_index) == (ProgressState.PROBE, 10)


def test_a_refused_probe_steps_back_to_where_the_logs_may_agree() -> None:
    progress = probing(11)
    assert progress.refused(10, agree_index=4)
    assert (progress.next_index, progress.wants_append(10)) == (5, True)


def test_a_refused_probe_always_steps_back() -> None:
    progress = probing(11)
    assert progress.refused(10, agree_index=10)
    assert progress.next_index == 10


def test_a_probe_never_steps_back_behind_what_is_known_to_match() -> None:
    progress = replicating(10)
    progress.become_probe()
    assert progress.refused(10, agree_index=2)
    assert progress.next_index == 11


def test_a_stale_refusal_moves_nothing() -> None:
    progress = probing(11)
    assert not progress.refused(7, agree_index=0)
    assert progress.next_index == 11
    streaming = replicating(10)
    assert not streaming.refused(10, agree_index=0)
    assert streaming.state is ProgressState.REPLICATE


def test_a_rejection_in_replicate_returns_to_probe() -> None:
    progress = replicating(10)
    for last_index in (12, 14):
        progress.sent(last_index, 100, 0, now_us=0)
    assert progress.next_index == 15
    assert progress.refused(12, agree_index=10)
    assert (progress.state, progress.next_index, in_flight(progress)) == (ProgressState.PROBE, 11, (0, 0))


def test_what_is_in_flight_is_counted_and_freed_by_acknowledgements() -> None:
    progress = replicating(10)
    for last_index in (12, 14, 16):
        assert progress.wants_append(20)
        progress.sent(last_index, 100, 0, now_us=0)
    assert in_flight(progress) == (3, 300)
    assert progress.window_full
    assert not progress.wants_append(20)
    assert progress.acknowledged(15)
    assert in_flight(progress) == (1, 100)
    assert progress.wants_append(20)
    progress.sent(18, 900, 0, now_us=0)
    assert progress.window_full
    assert in_flight(progress) == (2, 1000)


def test_a_commit_index_is_sent_only_if_it_is_new_to_the_follower() -> None:
    progress = replicating(10)
    assert progress.unsent_commit(0) == 0
    assert progress.unsent_commit(10) == 10
    progress.sent(10, 0, 10, now_us=0)
    assert progress.unsent_commit(10) == 0
    assert progress.unsent_commit(12) == 0, "it cannot commit what is not known to be held there"
    progress.sent(14, 100, 10, now_us=0)
    progress.acknowledged(14)
    assert progress.unsent_commit(12) == 12


def test_a_follower_in_probe_gets_no_commit_notification() -> None:
    progress = replicating(10)
    progress.become_probe()
    assert progress.unsent_commit(10) == 0


def test_a_full_window_still_allows_an_empty_probe() -> None:
    progress = replicating(10)
    progress.sent(20, 1000, 0, now_us=0)
    assert not progress.wants_append(30)
    assert not progress.heartbeat_answered(30, QUIET_US, now_us=QUIET_US - 1)
    assert progress.heartbeat_answered(30, QUIET_US, now_us=QUIET_US)
    assert progress.wants_append(30)
    progress.sent(20, 0, 0, now_us=QUIET_US)
    assert not progress.wants_append(30)


def test_an_up_to_date_follower_is_not_probed() -> None:
    progress = replicating(10)
    assert not progress.heartbeat_answered(10, QUIET_US, now_us=10 * QUIET_US)


def test_no_entries_are_sent_during_a_snapshot_transfer() -> None:
    progress = probing(5)
    progress.become_snapshot()
    assert progress.in_snapshot
    assert not progress.wants_append(20)
    assert not progress.refused(4, 0)


def test_a_finished_snapshot_is_probed_from_its_index() -> None:
    progress = probing(5)
    progress.become_snapshot()
    progress.snapshot_finished(15, 20, now_us=0)
    assert (progress.state, progress.next_index, progress.match_index) == (ProgressState.PROBE, 16, 0)
    assert progress.wants_append(20)


def test_probing_after_a_failed_snapshot_waits_for_a_heartbeat_reply() -> None:
    progress = probing(5)
    progress.become_snapshot()
    progress.snapshot_finished(None, 20, now_us=0)
    assert not progress.wants_append(20)
    progress.heartbeat_answered(20, QUIET_US, now_us=QUIET_US)
    assert progress.wants_append(20)
    assert progress.next_index == 21, "it may hold everything"


def test_a_follower_leaves_snapshot_state_if_the_log_has_its_next_entry() -> None:
    progress = probing(5)
    progress.become_snapshot()
    progress.acknowledged(9)
    progress.resume_from_log(first_index=11)
    assert progress.in_snapshot
    progress.resume_from_log(first_index=10)
    assert (progress.state, progress.next_index) == (ProgressState.REPLICATE, 10)


def test_a_closed_connection_does_not_move_a_probe_to_the_start_of_the_log() -> None:
    """The start of the log may be compacted, and an up-to-date follower would then be sent a snapshot."""
    progress = probing(500)
    progress.disconnected(now_us=0)
    assert not progress.wants_append(500)
    progress.connected()
    assert progress.wants_append(500)
    assert progress.next_index == 500


def test_a_closed_connection_does_not_end_a_snapshot() -> None:
    """The sender of the snapshot reports whether the transfer failed."""
    progress = probing(5)
    progress.become_snapshot()
    progress.disconnected(now_us=0)
    assert progress.in_snapshot


def test_entries_replace_heartbeats_only_in_replicate_with_recent_replies() -> None:
    progress = Progress(2, 1, RaftConfig(), now_us=0)
    progress.sent(1, 10, 0, now_us=100)
    assert progress.append_sent_us(answered_us=-1) == 0, "a probe may be lost, and only a heartbeat's answer would tell"
    progress.acknowledged(1)
    progress.active_us = 150
    assert progress.append_sent_us(answered_us=149) == 100
    assert progress.append_sent_us(answered_us=150) == 0, "it was not heard lately"
