"""``health`` reports a resource before it runs out."""

import attrs
import pytest

from shardraft.admin.health.limits import WARNING_PERCENT, limit_findings
from shardraft.admin.view import view_of
from shardraft.config import Limits
from shardraft.host.disk.free_space import FreeSpace, state_limit_bytes
from shardraft.host.turn import DiskUsage
from shardraft.kv.sessions import SessionRecord, SessionTable
from shardraft.requests.admin import DiskStatus
from tests.admin.test_health import cluster, verdict_and_codes


@pytest.mark.parametrize(
    ("percent", "expected"),
    [
        (None, ["healthy"]),
        (WARNING_PERCENT - 1, ["healthy"]),
        (WARNING_PERCENT, ["healthy", "sessions-low"]),
        (100, ["degraded", "sessions-full"]),
    ],
)
def test_the_leaders_use_of_sessions_decides_the_finding(percent, expected):
    leader, *followers = cluster()
    leader = attrs.evolve(leader, shards=(attrs.evolve(leader.shards[0], sessions_used_percent=percent),))
    assert verdict_and_codes(view_of([leader, *followers])) == expected


def test_sessions_that_are_evictable_or_inherited_do_not_count():
    limits = Limits(sessions_max=4)
    records = [SessionRecord(b"%16d" % number, number // 2, 0, (), number % 2 == 1) for number in range(8)]
    table, idle_us = SessionTable(records, limits), 1000 * limits.session_idle_ms_min
    assert [table.used_percent(idle_us + later_us) for later_us in range(5)] == [100, 75, 50, 25, 0]


def test_stored_results_count_too():
    records = [SessionRecord(b"%16d" % number, 0, 0, (), False) for number in range(10)]
    size_bytes = SessionTable(records, Limits()).own_bytes
    assert SessionTable(records, Limits(session_results_bytes_max=2 * size_bytes)).used_percent(0) == 50


def findings_with(tier=0, free_bytes=None, **gauges):
    reply = attrs.evolve(cluster()[1], tier=tier, room=DiskStatus(free_bytes), counters=tuple(gauges.items()))
    return list(limit_findings(view_of([reply])))


@pytest.mark.parametrize("tier", [0, 1])
@pytest.mark.parametrize(
    ("name", "used", "limit", "refusing"),
    [
        ("connections", "connections", "connections_max", "connections_refusing"),
        ("watches", "watch_bytes", "watch_bytes_max", "watches_refusing"),
        ("requests", "requests_waiting", "requests_in_flight_max", "requests_refusing"),
    ],
)
def test_a_resource_is_a_warning_from_80_percent_until_something_is_refused(tier, name, used, limit, refusing):
    def found(amount, refusals):
        findings = findings_with(tier, **{used: amount, limit: 500, refusing: refusals})
        assert all("of its 500" in each.reason and limit in each.reason for each in findings)
        return [(each.severity, each.code) for each in findings]

    assert found(399, 0) == []
    assert found(400, 0) == found(500, 0) == [("warning", f"{name}-low")]
    assert found(0, 1) == found(500, 1) == [("degraded", f"{name}-full")]
    assert findings_with(tier, **{used: 500}) == [], "the limit is not measured yet"


@pytest.mark.parametrize(("tier", "quota", "limit"), [(0, 1000, 1000), (1, 1128, 1000), (1, 100, 50)])
def test_the_quota_of_a_learner_ends_where_it_pauses(tier, quota, limit):
    gauges = {"state_limit_bytes": state_limit_bytes(Limits(state_bytes_max=quota << 20), is_learner=tier > 0)}
    used = (limit << 20) * WARNING_PERCENT // 100
    assert findings_with(tier, state_used_bytes=used - 1, **gauges) == []
    (finding,) = findings_with(tier, state_used_bytes=used, **gauges)
    assert (finding.severity, finding.code) == ("warning", "quota-low")


@pytest.mark.parametrize("size", [1024, 100_000])
@pytest.mark.parametrize(("data", "copy_fits"), [(110, True), (111, False), (290, False)])
def test_a_full_file_system_is_reported_although_the_state_file_has_free_pages(size, data, copy_fits):
    usage = DiskUsage(110 << 20, (size - 120 - data) << 20, data << 20, size_bytes=size << 20)
    space = FreeSpace(usage, Limits())
    assert space.for_puts() > 0
    gauges = space.gauges(is_learner=False)
    (finding,) = findings_with(free_bytes=space.free_bytes, state_free_bytes=usage.unused_bytes, **gauges)
    assert finding.code == "disk-low"
    assert "add disk space" in finding.remedy
    assert ("shardraft shrink" in finding.remedy) == copy_fits
    assert "delete" not in finding.remedy


@pytest.mark.parametrize(
    ("data", "left", "size", "advice"),
    [
        (79_000, 20_001, 100_000, []),
        (79_000, 20_000, 100_000, ["delete"]),
        (25_000, 5_000, 100_000, ["delete"]),
        (24_999, 5_000, 100_000, []),
        (1, 1_024, 100_000, []),
        (1, 1_023, 100_000, ["remove"]),
        (1, 600, 1_024, []),
    ],
)
def test_a_disk_is_reported_only_if_the_store_fills_it_or_little_is_left(data, left, size, advice):
    found = findings_with(disk_data_bytes=data << 20, disk_limit_bytes=(data + left) << 20, disk_size_bytes=size << 20)
    assert [each.remedy.split()[0] for each in found] == advice
