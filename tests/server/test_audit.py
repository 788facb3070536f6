"""Which requests enter the audit trail, and how names and refusals are logged."""

import logging
from types import SimpleNamespace

import attrs

from shardraft.gateway.https import LOGGED_PER_MINUTE_MAX, RefusalLog
from shardraft.requests import CompactRequest
from shardraft.requests.kinds import Right
from shardraft.requests.recovery import FenceRequest, FetchRequest, InventoryRequest, ReplayRequest
from shardraft.requests.table import REQUEST_KINDS
from shardraft.server.audit import ACTIONS, ConnectionAudit
from shardraft.server.telemetry import RATE_LIMIT_LINES_MAX, Telemetry, _TextFormatter
from shardraft.tls.roles import Principal
from shardraft.transport.log_events import AdminRequested
from shardraft.wire.hello import Hello, Role

QUERIES = {"HostReportRequest", "MeasureRequest", "InventoryRequest", "ClientsRequest"}
STEPS_OF_AUDITED_ACTIONS = {"PinRequest", "PauseRequest", "HoldSplitsRequest", "StageRequest"}


def actions(*requests, host=0, principal=None):
    tls, events = principal and SimpleNamespace(principal=principal), []
    connection = SimpleNamespace(tls=tls, remote="h:1", holder=(None, None))
    audit = ConnectionAudit(connection, Hello(role=Role.CLIENT, host=host), lambda: None, events.append)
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


def test_only_a_host_is_exempt_as_the_planner():
    request = CompactRequest(0, 1, 0)
    assert actions(request, host=2) == actions(request, host=2, principal=Principal("c", "host", 2)) == []
    assert actions(request, host=2, principal=Principal("c", "admin")) == ["compact shard 1"]


def test_names_stay_text_and_changes_have_no_rate_limit(caplog):
    caplog.set_level(logging.INFO)
    telemetry = Telemetry(1)
    for name in ["José García", "a\nb\x1b serial=1"] * RATE_LIMIT_LINES_MAX:
        telemetry.record_transport(AdminRequested("backup", "", "h:1", name, "07"))
    logged = [_TextFormatter().format(record).partition("name=")[2] for record in caplog.records]
    assert logged == ['"José García" serial=07', r'"a\nb\u001b serial=1" serial=07'] * RATE_LIMIT_LINES_MAX


def test_a_gateway_counts_the_refusals_that_it_does_not_log(caplog, monkeypatch):
    refusals = RefusalLog()
    for now in [0] * (LOGGED_PER_MINUTE_MAX + 5) + [60]:
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        refusals.record(("h", 1), "no")
    assert [record.fields.get("suppressed") for record in caplog.records] == [None] * LOGGED_PER_MINUTE_MAX + [5]
