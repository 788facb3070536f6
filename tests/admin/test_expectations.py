"""Declaring learners and archives, and judging a cluster by those declarations."""

import attrs
import pytest

from shardraft.admin.expectations import EXPECTED_LEARNERS_MAX, expect_learners
from shardraft.admin.health.expectations import CLOCK_SKEW_SECONDS_MAX, UNDECLARED_LAG_SECONDS_MAX, expectation_findings
from shardraft.admin.operations import host_reports
from shardraft.admin.recover import recover
from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.tree import _as_text, _as_value
from shardraft.errors import InvalidArgument
from shardraft.gateway.metrics import OF_EXPECTATIONS
from shardraft.gateway.ui.learners import learner_tree
from shardraft.placement.coordinator import Coordinator
from shardraft.requests import ChildStatus, LearnerAddress
from shardraft.shards.marks import EXPECTATION_KINDS, Mark, MarkKind, expected_learners
from tests.admin.test_health import cluster as replies
from tests.admin.test_procedures import ENDPOINTS, started
from tests.wire.samples import FORMATS

NOW = 1_800_000_000
LEARNER = Mark(MarkKind.EXPECTED_LEARNER, 101, 1, 1)


def map_with(*marks):
    return attrs.evolve(FORMATS["shard_map"].sample, marks=marks)


def view_with(*marks, **status):
    view = view_of([attrs.evolve(reply, **status) for reply in replies()])
    return attrs.evolve(view, shard_map=map_with(*marks), timestamp_seconds=NOW)


def severities(view):
    return [finding.severity for finding in expectation_findings(view)]


def test_only_a_declared_learner_is_missed():
    view = view_with(LEARNER, former_learners=(101, 102, 103), descendants=(103,))
    page = learner_tree(view, {})
    assert (page["missing_learners"], page["departed_learners"], severities(view)) == ([101], [102], ["degraded"])
    assert OF_EXPECTATIONS["learners_missing"][1](view) == 1
    assert severities(attrs.evolve(view, unreachable=(Unreachable(3, "h:3", "down"),))) == ["warning"]
    assert severities(attrs.evolve(view, unreachable=(Unreachable(4, "spare:4", "down"),))) == ["degraded"]
    assert not severities(view_with(attrs.evolve(LEARNER, value=0), former_learners=(101, 102)))


@pytest.mark.parametrize(
    "status",
    [
        {"descendants": (101,)},
        {"children": (ChildStatus(101, "", 1, 0, True),)},
        {"children": (ChildStatus(1101, "h:2", 1, 0, True, parts=2),)},
    ],
)
def test_a_learner_that_a_host_lists_is_present(status):
    assert not severities(view_with(LEARNER, **status))


@pytest.mark.parametrize(
    ("parent", "descendants", "missing"),
    [(9, (), [101]), (1, (), [101]), (50, (50,), [101]), (50, (50, 101), [])],
    ids=["below a dead host", "no longer a child", "no longer a descendant", "still a descendant"],
)
def test_the_last_report_of_a_dead_host_does_not_hide_a_missing_learner(parent, descendants, missing):
    view = view_with(LEARNER, children=(ChildStatus(50, "h:50", 1, 0, True),), descendants=descendants)
    addresses = (LearnerAddress(50, "h:50", 1, 1), LearnerAddress(101, "h:101", 2, parent))
    assert attrs.evolve(view, learner_addresses=addresses).missing_learners == missing


def test_tree_names_missing_and_departed_learners():
    view = view_with(LEARNER, former_learners=(101, 102, 103), descendants=(103,))
    assert _as_text(view).splitlines()[-2:] == ["missing learner 101: see `shardraft health`", "departed learner 102"]
    assert (_as_value(view)["missing"], _as_value(view)["departed"]) == ([101], [102])


@pytest.mark.parametrize(
    ("declared", "lag", "uptime", "expected"),
    [
        (None, None, 9999, []),
        (None, UNDECLARED_LAG_SECONDS_MAX, 9999, []),
        (None, UNDECLARED_LAG_SECONDS_MAX + 1, 9999, ["warning"]),
        (0, 9999, 9999, []),
        (600, 600, 9999, []),
        (600, 601, 1, ["degraded"]),
        (600, None, 600, []),
        (600, None, 601, ["degraded"]),
        (600, -CLOCK_SKEW_SECONDS_MAX, 1, []),
        (600, -CLOCK_SKEW_SECONDS_MAX - 1, 1, ["degraded"]),
    ],
)
def test_an_archive_is_judged_by_its_lag(declared, lag, uptime, expected):
    marks = [] if declared is None else [Mark(MarkKind.EXPECTED_ARCHIVE, 0, 1, declared)]
    counters = () if lag is None else (("archived_timestamp_seconds", NOW - lag),)
    view = view_with(*marks, counters=counters, uptime_ms=1000 * uptime)
    assert severities(view) == expected
    assert OF_EXPECTATIONS["archive_behind"][1](view) == (None if declared is None else bool(expected))


def test_merged_maps_have_the_newest_expectations():
    undone = attrs.evolve(LEARNER, version=2, value=0)
    assert map_with().joined_with(map_with(LEARNER)).marks == (LEARNER,)
    assert map_with(undone).joined_with(map_with(LEARNER)).marks == (undone,)


def with_coordinator():
    cluster, admin = started(splits=True)
    cluster.run_until(lambda: all(cluster.host(host).levels.in_use for host in (1, 2, 3)))
    return cluster, admin


@pytest.mark.heavy
def test_expectations_are_pushed_to_a_host_that_lacks_them():
    cluster, admin = with_coordinator()
    absent = cluster.followers()[0]
    cluster.crash(absent)
    admin.run(expect_learners([101]))
    cluster.restart(absent)
    cluster.run_until(lambda: expected_learners(cluster.host(absent).addresses.shard_map.marks))
    cluster.run(seconds=1)
    first, *others = admin.run(host_reports())
    marks = tuple(mark for mark in first.shard_map.marks if mark.kind not in EXPECTATION_KINDS)
    lacking = attrs.evolve(first, shard_map=attrs.evolve(first.shard_map, marks=marks))
    assert 1 in Coordinator(cluster.leader(), first.config).decide([lacking, *others], 0).behind


@pytest.mark.heavy
def test_voters_and_too_many_ids_are_refused():
    _, admin = with_coordinator()
    with pytest.raises(InvalidArgument, match="not voter host 2"):
        admin.run(expect_learners([101, 2]))
    admin.run(expect_learners(range(101, 101 + EXPECTED_LEARNERS_MAX)))
    admin.run(expect_learners([100, 101], undo=True))
    with pytest.raises(InvalidArgument, match="reuse an earlier id"):
        admin.run(expect_learners([100]))
    admin.run(expect_learners([101]))


@pytest.mark.heavy
def test_recover_names_an_expected_learner_that_it_cannot_ask():
    cluster, admin = with_coordinator()
    admin.run(expect_learners([101]))
    cluster.crash(2)
    cluster.crash(3)
    events = []
    admin.run(recover(ENDPOINTS, [], 0, on_progress=events.append))
    assert any("learners 101 are unreachable" in event.message for event in events)
