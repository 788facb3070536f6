"""``health``, ``tree`` and the status page show a divided learner as one, and name a part that is missing."""

import attrs
import pytest

from shardraft.admin.health.learners import firewalled_learners
from shardraft.admin.health.verdict import Finding, health_of
from shardraft.admin.learner_parts import DESCRIBED_PARTS_MAX, joined_findings, parts_as_value
from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.tree import draw
from shardraft.gateway.ui.events import EventList
from shardraft.gateway.ui.overview import overview_of
from shardraft.gateway.ui.rates import Rates
from shardraft.requests import ChildStatus, LearnerAddress
from shardraft.requests.admin import RecentEvent
from tests.admin.test_view import process, shard
from tests.cli.test_tree import fed

COUNT = DESCRIBED_PARTS_MAX + 2
PARTS = [101 + 1000 * index for index in range(COUNT)]
HOST = process(1, *[shard(number + 1, "leader") for number in range(COUNT)])


def part(host, **state):
    return attrs.evolve(process(host, fed(host // 1000 + 1, 1, host, **state), tier=1, parent=1), parts=COUNT)


def findings(view):
    return [each for each in health_of(view).findings if each.code.startswith("learner-")]


def test_the_parts_share_one_line_and_one_node():
    child = process(201, *[fed(index + 1, host, 10) for index, host in enumerate(PARTS)], tier=2, parent=101)
    view = view_of([HOST, *[part(host, applied=8) for host in PARTS], child])
    assert draw(view)[1:] == [
        "└─ 101       shards 1-5  lag 10  age 4.1 ms  5 parts",
        "   └─ 201    shards 1-5  lag 0   age 0.0 ms",
    ]
    overview = overview_of(view, Rates())
    assert [(each["id"], each["parts"], each["lag_entries"]) for each in overview["learners"]] == [
        (101, PARTS, 10),
        (201, [], 0),
    ]
    assert [(each["parent"], each["child"], each["shards"]) for each in overview["edges"]] == [
        (1, 101, 5),
        (101, 201, 5),
    ]
    assert not findings(view)


@pytest.mark.parametrize("down", PARTS[:2])
def test_a_missing_part_is_named_everywhere(down):
    view = view_of([HOST, *[part(host) for host in PARTS if host != down]])
    (finding,) = findings(view)
    assert (finding.severity, finding.code, finding.hosts) == ("warning", "learner-unreachable", (down,))
    assert finding.reason.startswith(f"learner 101: part {down} is down")
    assert finding.reason.endswith(f"lacks shard {down // 1000 + 1}")
    (line,) = draw(view)[1:]
    assert line.startswith("└─ 101 ")
    assert line.endswith(f"5 parts, part {down} down")
    assert [each["id"] for each in parts_as_value(view) if each["state"] == "down"] == [down]
    (learner,) = overview_of(view, Rates())["learners"]
    assert (learner["id"], learner["part_problems"], learner["lag_entries"]) == (101, f"part {down} down", None)


def test_the_parent_reveals_the_missing_parts_of_a_learner_that_advertises_no_address():
    child = ChildStatus(101, "", 1, 0, True, (1,), parts=COUNT)
    (finding,) = findings(view_of([attrs.evolve(HOST, children=(child,))]))
    assert finding.hosts == tuple(PARTS[1:])
    assert finding.reason.endswith("; likewise part 4101")


def test_a_part_that_an_ancestor_lists_is_not_missing():
    addresses = tuple(LearnerAddress(host, f"h:{host}", 2, 9) for host in PARTS)
    listing = attrs.evolve(HOST, descendants=(9, *PARTS))
    assert not findings(attrs.evolve(view_of([listing, part(101)]), learner_addresses=addresses))
    assert findings(attrs.evolve(view_of([HOST, part(101)]), learner_addresses=addresses)), "the report is outdated"


def test_the_events_of_a_part_name_its_learner():
    events = EventList()
    events.update([attrs.evolve(part(1101), events=(RecentEvent("start", "learner 1101 started", 0),))], 0)
    assert [each["text"] for each in events.as_value(0)] == ["part 1101 of learner 101 started"]


def test_a_silent_part_is_not_taken_for_a_firewall_if_another_part_answers():
    host = attrs.evolve(HOST, children=(ChildStatus(101, "h:1", 1, 0, True, (1,), parts=COUNT),))
    view = view_of([host, *map(part, PARTS[1:])], None, [Unreachable(101, "h:1", "no answer", True)])
    assert [(each.severity, each.hosts) for each in findings(view)] == [("warning", (101,))]
    assert not firewalled_learners(view)
    assert draw(view)[1].endswith("shards 2-5  lag ?  age ?  5 parts, part 101 unreachable")


def test_findings_are_joined_by_their_hosts_and_code_whatever_their_wording():
    slow = [Finding("warning", "disk-slow", f"syncs on learner {host} are slow", "", (host,)) for host in PARTS[:2]]
    conflict = Finding("degraded", "learner-id-conflict", "learner 101 runs twice", "", (101,))
    joined, unchanged = joined_findings([*slow, conflict], view_of([HOST, *map(part, PARTS)]))
    assert joined.reason == "learner 101: syncs on part 101 are slow; syncs on part 1101 are slow"
    assert unchanged == conflict
