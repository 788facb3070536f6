"""``health`` reports a shard before its sessions run out."""

from contextlib import ExitStack

import attrs
import pytest

from shardraft import testing
from shardraft.admin.session_health import SESSIONS_WARNING_PERCENT
from shardraft.admin.view import view_of
from shardraft.config import Limits
from shardraft.kv.sessions import SessionRecord, SessionTable
from shardraft_router.blocking import open_router
from tests.admin.test_health import cluster, verdict_and_codes
from tests.eventually import eventually


@pytest.mark.parametrize(
    ("percent", "expected"),
    [
        (None, ["healthy"]),
        (SESSIONS_WARNING_PERCENT - 1, ["healthy"]),
        (SESSIONS_WARNING_PERCENT, ["healthy", "sessions-low"]),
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


def test_a_real_shard_warns_until_its_sessions_end():
    def codes():
        return [each.code for each in observer.admin.health().findings if each.code.startswith("sessions")]

    config = {"limits": {"sessions_max": 8}}
    with testing.cluster(hosts=1, shards=1, config=config) as started, open_router(started.endpoints) as observer:
        with ExitStack() as stack:
            while observer.status()[0].shards[-1].sessions < 6:
                assert codes() == []
                stack.enter_context(open_router(started.endpoints)).put("key", b"")
            assert codes() == ["sessions-low"]
        eventually(lambda: not codes())
