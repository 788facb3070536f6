"""Which requests enter the audit trail, and how names and refusals are logged."""

import logging
from types import SimpleNamespace

import attrs
import pytest

from shardraft.access.grants import Grant
from shardraft.access.roles import Principal
from shardraft.errors import ErrorCode
from shardraft.gateway.https import LOGGED_PER_MINUTE_MAX, RefusalLog
from shardraft.platform.log_limit import CALLER_LINES_MAX, LogLimit
from shardraft.requests.admin import HoldLevelRequest
from shardraft.requests.archive import ArchivedRequest, EntriesRequest
from shardraft.requests.kinds import Right
from shardraft.requests.placement import MoveRequest, PushMapRequest
from shardraft.requests.recovery import FenceRequest, FetchRequest, InventoryRequest, ReplayRequest
from shardraft.requests.splits import RecordSplitRequest, SplitRequest
from shardraft.requests.table import REQUEST_KINDS
from shardraft.server.network.audit import ACTIONS, ConnectionAudit
from shardraft.server.telemetry import RATE_LIMIT_LINES_MAX, Telemetry, _TextFormatter
from shardraft.shards.marks import Mark, MarkKind
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.transport.log_events import AdminRequested, ConnectionRefused
from shardraft.types import LEVEL_NOT_HELD

SHARD_MAP = ShardMap.bootstrap(b"c" * 16, (HostAddress(1, "h1:1"),), 1)
QUERIES = {"HostReportRequest", "MeasureRequest", "InventoryRequest", "ClientsRequest"}
STEPS_OF_AUDITED_ACTIONS = {"PinRequest", "PauseRequest", "HoldSplitsRequest", "StageRequest"}


def actions(*requests, principal=None):
    tls, events = principal and SimpleNamespace(principal=principal), []
    connection = SimpleNamespace(tls=tls, remote="h:1", holder=(None, None))
    audit = ConnectionAudit(connection, lambda: None, events.append)
    for request in requests:
        audit.log(request)
    return [f"{event.action} {event.details}".strip() for event in events]


def test_every_administrative_request_is_audited_or_exempt():
    rights = (Right.PLAN, Right.ADMINISTER, Right.COPY)
    omitted = {each.__name__ for each, kind in REQUEST_KINDS.items() if kind.right in rights and each not in ACTIONS}
    assert omitted <= QUERIES | STEPS_OF_AUDITED_ACTIONS
    for request, (_, fields) in ACTIONS.items():
        assert set(fields) <= attrs.fields_dict(request).keys()


def test_an_action_of_many_requests_logs_one_line():
    backup = [FetchRequest(0, shard, number) for shard in (1, 2) for number in (0, 1)]
    assert actions(*backup, *backup, InventoryRequest(0), FetchRequest(0, 3, 0)) == ["backup"] * 3
    recovery = [FenceRequest(0, (2, 3), True), FenceRequest(0, (2, 3)), ReplayRequest(0, 1, 2), ReplayRequest(1, 1, 2)]
    assert actions(*recovery) == ["fence hosts 2,3", "replay-log shard 1, child 2"]


def test_an_archiver_logs_one_line_per_connection():
    report, fetch = ArchivedRequest(0, (), (), 0), EntriesRequest(0, 1, 1, 2)
    assert actions(report, fetch, report, fetch) == actions(fetch, fetch) == ["archive"]


def test_a_step_that_the_planner_retries_logs_one_line():
    records = [RecordSplitRequest(0, 1, 0, 4, boundary) for boundary in (b"k", b"k", b"l")]
    assert actions(*records, RecordSplitRequest(0, 1, 0, 5, b"l")) == ["record-split"] * 2
    splits = [SplitRequest(0, 2, 0, intent) for intent in (b"first", b"first", b"second")]
    assert actions(*splits) == ["split shard 2"] * 2
    changes = [MoveRequest(0, shard, 0, 5, (4,), (3,)) for shard in (1, 2)]
    others = MoveRequest(0, 1, 0, 6, (4,), (3,)), MoveRequest(0, 1, 0, 6, (5,), (3,))
    assert actions(*changes, *changes, *others) == actions(*changes) + actions(others[0]) + actions(others[1])


def test_a_map_that_is_pushed_again_logs_one_line():
    def push(version, remaining_ms):
        marks = (Mark(MarkKind.AWAY, 2, version, remaining_ms),)
        return PushMapRequest(0, attrs.evolve(SHARD_MAP, marks=marks))

    assert actions(push(1, 9000), push(1, 8500), push(2, 9000)) == ["change-settings host 2 away"] * 2


def test_each_transfer_is_logged_because_the_same_request_can_succeed_twice():
    transfer = MoveRequest(0, 1, 0, 5, lead=2)
    assert len(actions(transfer, transfer)) == 2


def test_the_changes_that_a_host_requests_are_logged():
    requests = MoveRequest(0, 1, 0, 5, (2,), (3,)), SplitRequest(0, 1, 0, b"")
    logged = actions(*requests, principal=Principal("c", (Grant("host"),), 2))
    assert logged == ["move shard 1, add 2, remove 3, lead 0", "split shard 1"]


def test_a_held_level_is_logged_with_its_number_and_a_release_without():
    requests = HoldLevelRequest(0, 4), HoldLevelRequest(0, LEVEL_NOT_HELD)
    assert actions(*requests) == ["hold-level level 4", "hold-level released"]


def test_names_stay_text_and_changes_have_no_rate_limit(caplog):
    caplog.set_level(logging.INFO)
    telemetry = Telemetry(1)
    for name in ["José García", "a\nb\x1b serial=1"] * RATE_LIMIT_LINES_MAX:
        telemetry.record_transport(AdminRequested("backup", "", "h:1", name, "07"))
    logged = [_TextFormatter().format(record).partition("name=")[2] for record in caplog.records]
    assert logged == ['"José García" serial=07', r'"a\nb\u001b serial=1" serial=07'] * RATE_LIMIT_LINES_MAX


def test_a_gateway_counts_the_refusals_that_it_does_not_log(caplog, monkeypatch):
    refusals = RefusalLog()
    for number, now in enumerate([0] * (LOGGED_PER_MINUTE_MAX + 5) + [60]):
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        refusals.record((f"h{number}", 1), "no")
    assert [record.fields.get("suppressed") for record in caplog.records] == [None] * LOGGED_PER_MINUTE_MAX + [5]


@pytest.mark.parametrize("process", ["host", "gateway"])
@pytest.mark.parametrize(("retrying", "other"), [(("a", "07"), ("a", "08")), (("a", None), ("b", None))])
def test_a_retrying_caller_does_not_hide_the_refusal_of_another(caplog, monkeypatch, process, retrying, other):
    monkeypatch.setattr("time.monotonic", lambda: 0)
    telemetry, refusals = Telemetry(1), RefusalLog()
    for port, (address, serial) in enumerate([retrying] * 100 + [other]):
        if process == "host":
            telemetry.record_transport(ConnectionRefused(f"{address}:{port}", ErrorCode.TOO_LARGE, "no", None, serial))
        else:
            refusals.record((address, port), "no", SimpleNamespace(holder=(None, serial)))
    assert [record.fields.get("suppressed") for record in caplog.records] == [None] * CALLER_LINES_MAX + [
        100 - CALLER_LINES_MAX
    ]


TCP_CHECK, HTTP_CHECK = (ErrorCode.UNAVAILABLE, None), (ErrorCode.PERMISSION_DENIED, None)


@pytest.mark.parametrize(
    ("check", "refusal"),
    [
        pytest.param(TCP_CHECK, (ErrorCode.PERMISSION_DENIED, "07"), id="revoked"),
        pytest.param(TCP_CHECK, (ErrorCode.UNAVAILABLE, "07"), id="revoked while connected"),
        pytest.param(TCP_CHECK, (ErrorCode.PERMISSION_DENIED, None), id="expired"),
        pytest.param(HTTP_CHECK, (ErrorCode.PERMISSION_DENIED, "07"), id="revoked beside HTTP checks"),
    ],
)
def test_health_checks_do_not_hide_the_refusal_of_a_certificate(caplog, monkeypatch, check, refusal):
    monkeypatch.setattr("time.monotonic", lambda: 0)
    telemetry = Telemetry(1)
    for number, (code, serial) in enumerate([check] * 100 + [refusal]):
        telemetry.record_transport(ConnectionRefused(f"h{number % 10}:{number}", code, "no", None, serial))
    assert [record.fields["remote"] for record in caplog.records[RATE_LIMIT_LINES_MAX:]] == ["h0:100"]


def test_callers_without_a_certificate_do_not_hide_a_revoked_caller_of_a_gateway(caplog, monkeypatch):
    monkeypatch.setattr("time.monotonic", lambda: 0)
    refusals = RefusalLog()
    for number, serial in enumerate([None] * 100 + ["07"]):
        refusals.record((f"h{number}", 1), "no", SimpleNamespace(holder=(None, serial)))
    assert [record.fields["serial"] for record in caplog.records] == [None] * LOGGED_PER_MINUTE_MAX + ["07"]


def test_the_rate_limit_remembers_only_the_logged_callers_of_one_window():
    limit = LogLimit(lines_max=3)
    for now in (0, 60):
        assert sum(limit.allow(now, f"{now}-{number}") for number in range(100)) == len(limit._lines) == 3


def test_a_backup_that_resumes_on_a_new_connection_logs_one_line():
    assert actions(*[FetchRequest(0, 1, number, fetch_id=7) for number in (5, 6)]) == ["backup"]
