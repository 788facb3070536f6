"""Structured log lines in text and JSON: their fields, levels and rate limits."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

import pytest

from shardraft.errors import ErrorCode
from shardraft.host.turn import ReplicaStopped, ShardForceRecovered, SnapshotImpossible
from shardraft.learner.ready import WHOLE_LINK, LearnerLogEvent
from shardraft.raft.ready import (
    BecameFollower,
    BecameLeader,
    Campaigned,
    Reconfigured,
    Refused,
    StateLost,
    TransferBegan,
    TransferGivenUp,
)
from shardraft.requests.error_texts import CONNECTION_LIMIT
from shardraft.server import telemetry as module
from shardraft.server.telemetry import (
    OVERLOAD_MESSAGES_MAX,
    RATE_LIMIT_LINES_MAX,
    RATE_LIMIT_WINDOW_SECONDS,
    Telemetry,
    log_to_stderr,
)
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused, HandlerFailed
from shardraft.types import Member, Membership

Captured = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def logging_as_before() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def make_telemetry(level: str = "debug", log_format: str = "json") -> Telemetry:
    """Return a ``Telemetry`` for host 7 that logs to standard error."""
    log_to_stderr(level, log_format)
    return Telemetry(7)


def logged(capsys: Captured) -> list[dict[str, object]]:
    """Return the events logged since the last call, without their time and host fields."""
    events = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    for event in events:
        assert event.pop("host") == 7
        assert str(event.pop("time")).endswith("Z")
    return events


def test_a_line_of_json_names_its_event_and_its_fields(capsys: Captured) -> None:
    telemetry = make_telemetry()
    telemetry.log("started", endpoint="h:1", cluster=b"\xab\xcd", code=ErrorCode.TOO_LARGE, shards=8, parent=None)
    expected = {"endpoint": "h:1", "cluster": "abcd", "code": "too_large", "shards": 8, "parent": None}
    assert logged(capsys) == [{"level": "info", "event": "started", **expected}]


def test_text_lines_quote_values_so_that_they_can_be_parsed(capsys: Captured) -> None:
    telemetry = make_telemetry("info", "text")
    telemetry.warn(
        "odd", plain="x", spaced="two words", empty="", line="a\nb", quoted='say "x"', equal="a=b", none=None
    )
    (line,) = capsys.readouterr().err.splitlines()
    told = r'host=7 plain=x spaced="two words" empty="" line="a\nb" quoted="say \"x\"" equal="a=b" none=none'
    assert line.endswith(f" warning odd {told}")


def test_events_below_the_log_level_are_dropped(capsys: Captured) -> None:
    telemetry = make_telemetry("warning")
    telemetry.log("started")
    telemetry.record((BecameLeader(1, 1),))
    telemetry.warn("disk-space")
    assert [event["event"] for event in logged(capsys)] == ["disk-space"]


def test_a_leader_is_named_by_its_host(capsys: Captured) -> None:
    telemetry = make_telemetry()
    telemetry.host_of = lambda shard, replica: 10 * shard + replica
    telemetry.record((BecameFollower(4, 2, 1, "heard from the leader"),))
    expected = {"shard": 4, "term": 2, "leader": 41, "reason": "heard from the leader"}
    assert logged(capsys) == [{"level": "info", "event": "became-follower", **expected}]


def test_the_target_of_a_transfer_is_named_by_its_host(capsys: Captured) -> None:
    telemetry = make_telemetry()
    telemetry.host_of = lambda shard, replica: 10 * shard + replica
    telemetry.record((TransferBegan(4, 2, 1), TransferGivenUp(5, 2, 3)))
    assert [event["target"] for event in logged(capsys)] == [41, 53]


def test_a_configuration_is_logged_with_host_ids(capsys: Captured) -> None:
    telemetry = make_telemetry()
    members = (Member(1, 11), Member(2, 12), Member(3, 13), Member(4, 14))
    joint = Membership(members, voters=(2, 3, 4), voters_outgoing=(1, 2, 3))
    telemetry.record((Reconfigured(5, 9, joint), Reconfigured(5, 10, Membership(members[1:], voters=(2, 3, 4)))))
    told = {"level": "info", "event": "reconfigured", "shard": 5}
    assert logged(capsys) == [
        {**told, "index": 9, "voters": "12,13,14", "voters_outgoing": "11,12,13"},
        {**told, "index": 10, "voters": "12,13,14"},
    ]


def test_leadership_changes_are_logged_at_info_and_election_steps_at_debug(capsys: Captured) -> None:
    telemetry = make_telemetry()
    lost, unknown = BecameFollower(1, 2, 0, "no quorum"), BecameFollower(2, 2, 0, "a later term was seen")
    telemetry.record((Campaigned(1, 1, True), BecameLeader(1, 1), unknown, lost, lost))
    assert [(event["level"], event["event"]) for event in logged(capsys)] == [
        ("debug", "campaigned"),
        ("info", "became-leader"),
        ("debug", "became-follower"),
        ("info", "became-follower"),
        ("debug", "became-follower"),
    ]


def test_a_replica_that_stops_is_an_error(capsys: Captured) -> None:
    telemetry = make_telemetry("error")
    telemetry.record((StateLost(1, 2, 9, 7), ReplicaStopped(3, 8, 2)))
    lines = logged(capsys)
    assert "shardraft backup and shardraft restore" in str(lines[0].pop("advice"))
    assert lines == [
        {"level": "error", "event": "state-lost", "shard": 1, "term": 2, "index": 9, "last_index": 7},
        {"level": "error", "event": "replica-stopped", "shard": 3, "index": 8, "about": 2},
    ]


def test_a_forced_recovery_is_a_warning(capsys: Captured) -> None:
    make_telemetry("warning").record((ShardForceRecovered(1, 9),))
    assert logged(capsys) == [{"level": "warning", "event": "shard-force-recovered", "shard": 1, "index": 9}]


def test_an_event_about_a_whole_link_has_no_shard_field(capsys: Captured) -> None:
    telemetry = make_telemetry()
    telemetry.record((LearnerLogEvent(WHOLE_LINK, 2, "attached"), LearnerLogEvent(3, 2, "diverged")))
    assert logged(capsys) == [
        {"level": "info", "event": "learner", "about": 2, "what": "attached"},
        {"level": "info", "event": "learner", "about": 2, "what": "diverged", "shard": 3},
    ]


def test_failed_connection_attempts_warn_only_at_powers_of_two(capsys: Captured) -> None:
    telemetry = make_telemetry()
    for attempt in range(1, 10):
        telemetry.record_transport(ConnectFailed("h:1", attempt, "Connection refused"))
    told = [event["attempt"] for event in logged(capsys) if event["level"] == "warning"]
    assert told == [1, 2, 4, 8]


def test_failed_snapshot_attempts_warn_only_at_powers_of_two(capsys: Captured) -> None:
    make_telemetry("info").record(tuple(SnapshotImpossible(3, attempt, "no room") for attempt in range(1, 10)))
    assert logged(capsys) == [
        {"level": "warning", "event": "copy-impossible", "shard": 3, "attempt": attempt, "reason": "no room"}
        for attempt in (1, 2, 4, 8)
    ]


def test_a_repeated_overload_message_warns_only_once(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    telemetry = make_telemetry("info")
    now = 1000.0
    monkeypatch.setattr(module.time, "monotonic", lambda: now)
    for port in range(200):
        telemetry.record_transport(ConnectionRefused(f"h:{port}", ErrorCode.OVERLOADED, "no room for learner 8"))
        now += 1
    telemetry.record_transport(ConnectionRefused("h:1", ErrorCode.OVERLOADED, "no room for learner 9"))
    now += RATE_LIMIT_WINDOW_SECONDS
    telemetry.record_transport(ConnectionRefused("h:1", ErrorCode.OVERLOADED, "no room for learner 8"))
    assert [event["text"] for event in logged(capsys)] == [f"no room for learner {child}" for child in (8, 9, 8)]


def test_refusals_at_the_connection_limit_name_their_callers_and_hide_no_other_refusal(capsys, monkeypatch):
    telemetry, now = make_telemetry("info"), 1000.0
    monkeypatch.setattr(module.time, "monotonic", lambda: now)
    names = [f"app{number}" for number in range(RATE_LIMIT_LINES_MAX + 3)]
    refusals = [ConnectionRefused("h:1", ErrorCode.OVERLOADED, f"{CONNECTION_LIMIT} 9", name, name) for name in names]
    for each in [*refusals, ConnectionRefused("h:1", ErrorCode.PERMISSION_DENIED, "it is revoked", "leaked", "0A")]:
        telemetry.record_transport(each)
    assert [event["name"] for event in logged(capsys)] == [*names[:RATE_LIMIT_LINES_MAX], "leaked"]
    now += RATE_LIMIT_WINDOW_SECONDS
    telemetry.record_transport(refusals[0])
    assert [event["suppressed"] for event in logged(capsys)] == [3]


def test_the_number_of_remembered_overload_messages_is_bounded(capsys: Captured) -> None:
    telemetry = make_telemetry()
    for number in range(3 * OVERLOAD_MESSAGES_MAX):
        telemetry.record_transport(ConnectionRefused("h:1", ErrorCode.OVERLOADED, f"no room for learner {number}"))
    assert len(telemetry._overloads_seen) == OVERLOAD_MESSAGES_MAX


def test_an_unexpected_exception_is_logged_with_its_traceback(capsys: Captured) -> None:
    telemetry = make_telemetry()
    telemetry.record_transport(HandlerFailed("h:1", RuntimeError("oops")))
    (event,) = logged(capsys)
    assert (event["level"], event["event"], event["remote"]) == ("error", "handler-failed", "h:1")
    assert "RuntimeError: oops" in str(event["exception"])


@pytest.mark.parametrize("by", ["connections", "messages"])
def test_remotely_triggered_events_are_rate_limited(capsys: Captured, monkeypatch: pytest.MonkeyPatch, by: str) -> None:
    telemetry = make_telemetry()
    now = 1000.0
    monkeypatch.setattr(module.time, "monotonic", lambda: now)

    addresses = (f"h{number}:1" for number in range(1000))

    def provoke() -> None:
        if by == "messages":
            telemetry.record((Refused(1, "nonsense"),))
        else:
            telemetry.record_transport(ConnectionRefused(next(addresses), ErrorCode.TOO_LARGE, "large"))

    for _ in range(RATE_LIMIT_LINES_MAX + 30):
        provoke()
    assert len(logged(capsys)) == RATE_LIMIT_LINES_MAX
    now += RATE_LIMIT_WINDOW_SECONDS
    provoke()
    provoke()
    first, second = logged(capsys)
    assert first["suppressed"] == 30
    assert "suppressed" not in second
