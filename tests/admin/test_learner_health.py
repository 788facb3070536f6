"""The findings about learners: those that do not answer, those in an outage, and those at their quota."""

import attrs
import pytest

from shardraft.admin.health.learners import LEARNER_AGE_SECONDS_MAX, LEARNER_SILENCE_MS_MAX, firewalled_learners
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX, Unreachable, view_of
from shardraft.requests import ChildStatus, DiskStatus, LearnerAddress, Readiness
from shardraft.requests.admin import AT_QUOTA
from tests.admin.test_expectations import LEARNER, map_with
from tests.admin.test_health import COMMIT, cluster, losing, ready, verdict_and_codes
from tests.admin.test_view import process, shard

CHILD = ChildStatus(201, "h:201", 1, 0, True, (1,))


def view_with(*unreachable, **changes):
    first, *others = cluster()
    replies = [attrs.evolve(first, children=(attrs.evolve(CHILD, **changes),)), *others]
    return view_of(replies, None, [Unreachable(host, f"h:{host}", "no answer", True) for host in unreachable])


@pytest.mark.parametrize(
    ("changes", "works"),
    [
        ({"lag_entries": IN_SYNC_LAG_ENTRIES_MAX, "behind_ms": LEARNER_AGE_SECONDS_MAX * 1000}, True),
        ({"lag_entries": 1, "behind_ms": (LEARNER_AGE_SECONDS_MAX + 1) * 1000}, False),
        ({"lag_entries": IN_SYNC_LAG_ENTRIES_MAX + 1, "silent_ms": LEARNER_SILENCE_MS_MAX}, False),
        ({"shards": ()}, False),
        ({"shards": None}, True),
        ({"shards": None, "lag_entries": IN_SYNC_LAG_ENTRIES_MAX + 1}, False),
    ],
)
def test_a_learner_degrades_the_cluster_only_if_it_is_behind(changes, works):
    view = view_with(201, **changes)
    assert verdict_and_codes(view) == ["healthy" if works else "degraded", "learner-unreachable"]
    assert firewalled_learners(view) == ({201} if works else set())
    unadvertised = view_with(endpoint="", **changes)
    assert verdict_and_codes(unadvertised) == (["healthy"] if works else ["degraded", "learner-stale"])


@pytest.mark.parametrize(("declared", "severity"), [(201, "degraded"), (202, "warning")])
@pytest.mark.parametrize(
    ("unreachable", "changes"),
    [
        ([201], {"lag_entries": IN_SYNC_LAG_ENTRIES_MAX + 1, "silent_ms": LEARNER_SILENCE_MS_MAX + 1}),
        ([], {"lag_entries": IN_SYNC_LAG_ENTRIES_MAX + 1, "silent_ms": LEARNER_SILENCE_MS_MAX + 1, "endpoint": ""}),
        ([], {"parts": 2, "endpoint": ""}),
    ],
    ids=["hung", "hung without an address", "dead part"],
)
def test_a_lost_learner_has_the_same_severity_before_and_after_it_leaves(declared, severity, unreachable, changes):
    shard_map = map_with(attrs.evolve(LEARNER, host=declared))
    before, after = (
        attrs.evolve(view, shard_map=shard_map) for view in (view_with(*unreachable, **changes), view_of(cluster()))
    )

    def severities(view):
        return [each.severity for each in health_of(view).findings if {201, 1201}.intersection(each.hosts)]

    assert severities(before) == [severity]
    assert severities(after) == (["degraded"] if declared == 201 else [])


def test_a_hung_learner_is_not_called_current():
    view = view_with(201, silent_ms=LEARNER_SILENCE_MS_MAX + 1)
    (finding,) = health_of(view).findings
    assert finding.reason.endswith("has stopped acknowledging entries")
    assert not firewalled_learners(view)


def test_a_whole_branch_may_be_unreachable_but_a_part_without_a_parent_is_down():
    parents = {201: 1, 202: 201, 203: 202, 1201: 0}
    addresses = tuple(LearnerAddress(host, f"h:{host}", 1, parent) for host, parent in parents.items())
    view = view_with(*parents)
    first = attrs.evolve(view.hosts[0], descendants=(201, 202, 203))
    view = view_of([first, *view.hosts[1:]], None, view.unreachable)
    assert firewalled_learners(attrs.evolve(view, learner_addresses=addresses)) == {201, 202, 203}


def test_a_learner_that_only_a_dead_host_has_listed_does_not_count_as_connected():
    addresses = (LearnerAddress(201, "h:201", 1, 1), LearnerAddress(202, "h:202", 2, 201))
    view = view_with(201, 202)
    processes = tuple(attrs.evolve(reply, descendants=(201,)) for reply in view.processes)
    assert firewalled_learners(attrs.evolve(view, processes=processes, learner_addresses=addresses)) == {201}


OLD_US = (LEARNER_AGE_SECONDS_MAX + 5) * 10**6
DOWN = [Unreachable(host, f"h:{host}", "refused") for host in (1, 2)]


def learner_replica(number, *, applied=COMMIT, age_us=OLD_US):
    return attrs.evolve(shard(number, "learner", commit=COMMIT, applied=applied), age_us=age_us)


@pytest.mark.parametrize("children", [(), (attrs.evolve(CHILD, shards=(), endpoint=""),)], ids=["", "unfed child"])
def test_a_lost_quorum_has_one_remedy_and_no_learner_is_blamed_for_it(children):
    (survivor,) = losing(cluster(), 1, 2)
    survivor = attrs.evolve(survivor, readiness=Readiness(True, strict_reason="it is cut off"), children=children)
    learner = ready(process(101, learner_replica(1), tier=1, parent=3))
    health = health_of(view_of([survivor, learner], None, DOWN))
    assert [each.code for each in health.findings] == ["no-quorum", "host-unreachable", "host-unreachable"]
    (remedy,) = {each.remedy for each in health.findings}
    assert (health.verdict, remedy.startswith("bring these hosts back")) == ("unavailable", True)


@pytest.mark.parametrize(
    ("applied", "age_us", "is_stale"), [(COMMIT - 1, OLD_US, True), (COMMIT - 1, 0, False), (COMMIT, OLD_US, False)]
)
def test_while_one_shard_has_no_leader_a_learner_is_judged_by_the_others(applied, age_us, is_stale):
    hosts = [attrs.evolve(each, shards=(*each.shards, shard(2, "follower"))) for each in cluster()]
    replicas = learner_replica(1, applied=applied, age_us=age_us), learner_replica(2)
    view = view_of([*hosts, ready(process(101, *replicas, tier=1, parent=3))])
    assert verdict_and_codes(view) == ["unavailable", "no-leader"] + ["learner-stale"] * is_stale


@pytest.mark.parametrize("following", ["streaming", "paused"])
def test_a_learner_at_its_quota_is_not_called_a_host(following):
    learner = ready(process(201, attrs.evolve(learner_replica(1), following=following), tier=2, parent=1))
    learner = attrs.evolve(learner, room=DiskStatus(0, reason=f"its state is full {AT_QUOTA}"))
    (finding,) = health_of(view_of([*cluster(), learner])).findings
    assert finding.reason.startswith("learner 201 ")
    assert "host" not in finding.reason + finding.remedy
