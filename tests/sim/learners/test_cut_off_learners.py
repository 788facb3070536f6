"""Learners without a path to the voters: they feed their children, form no loop, and notice a restore."""

from __future__ import annotations

import pytest

from shardraft.config import Limits
from shardraft.host.events import ParentUnreachable
from shardraft.learner.upstream import RefusedLearners
from shardraft.sim.network import both_ways
from shardraft.types import Upstream
from tests.sim.learners.test_healing_tree import SHORT_LOGS, Scenario

pytestmark = pytest.mark.heavy

VOTERS = (1, 2, 3)
CHAIN = {101: (1,), 102: (101,), 103: (102,)}


def states(scenario):
    return [each.host.tree.upstream for each in scenario.world.learners() if each.is_up]


def applied(scenario, learner):
    return scenario.host(learner).replicas[1].last_applied


def refuse(scenario, learner, *, is_restored=True):
    scenario.process(learner).take(ParentUnreachable, "restored:1", is_restored)
    scenario.run(seconds=0.5)


@pytest.mark.parametrize("limits", [{}, SHORT_LOGS], ids=["entries", "snapshot"])
def test_a_learner_that_restarts_without_a_parent_feeds_a_child_that_is_behind(limits):
    scenario = Scenario(CHAIN, **limits).begin()
    scenario.crash(102, 103)
    for number in range(30):
        scenario.write(b"new%d" % number, b"v" * 500)
    scenario.run(seconds=1)
    newest = applied(scenario, 101)
    scenario.crash(*VOTERS, 101)
    scenario.restart(*CHAIN)
    scenario.run(seconds=6)
    assert [applied(scenario, each) for each in CHAIN] == [newest] * 3
    assert states(scenario) == [Upstream.CUT_OFF] * 3


@pytest.mark.parametrize(
    "given",
    [{101: (1, 102), 102: (2, 101)}, {101: (102, 1), 102: (101, 2)}, {101: (102, 1), 102: (103,), 103: (101,)}],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_learners_that_are_each_others_parents_form_no_loop_and_find_the_voters_again(given, restarts):
    scenario = Scenario(given).begin()
    scenario.crash(*VOTERS)
    if restarts:
        scenario.crash(*given)
        scenario.restart(*given)
    scenario.run(seconds=15)
    parents = scenario.parents()
    assert list(parents.values()).count(0) == 1
    for _ in range(30):
        scenario.run(seconds=1)
        assert scenario.parents() == parents
        assert set(states(scenario)) == {Upstream.CUT_OFF}
    scenario.restart(*VOTERS)
    scenario.write(b"k", b"new")
    scenario.run_until(lambda: all(map(scenario.has_all, given)), seconds_max=3)


def test_a_child_prefers_a_later_parent_to_one_that_is_cut_off_even_without_reads():
    scenario = Scenario({101: (1,), 102: (2,), 103: (101, 102)}).begin()
    scenario.world.cut(both_ways([101], VOTERS))
    scenario.run(seconds=4)
    for _ in range(20):
        assert scenario.parents()[103] == 102
        scenario.run(seconds=1)
    scenario.heal()
    scenario.run_until(lambda: scenario.parents()[103] == 101, seconds_max=70)


def test_a_refusal_strands_the_whole_branch_until_its_own_cluster_returns():
    scenario = Scenario(CHAIN).begin()
    scenario.crash(*VOTERS)
    scenario.run(seconds=2)
    refuse(scenario, 101)
    assert states(scenario) == [Upstream.STRANDED] * 3
    assert "is stranded" in scenario.host(103).readiness.status(0).reason
    scenario.crash(101)
    scenario.run(seconds=5)
    assert states(scenario) == [Upstream.STRANDED] * 2
    scenario.restart(*VOTERS, 101)
    scenario.run_until(lambda: states(scenario) == [Upstream.CONNECTED] * 3, seconds_max=5)
    assert scenario.host(103).readiness.status(0).ready


def test_a_branch_is_only_cut_off_once_the_restored_cluster_has_stopped():
    scenario = Scenario(CHAIN).begin()
    scenario.crash(*VOTERS)
    scenario.run(seconds=2)
    refuse(scenario, 101)
    refuse(scenario, 101, is_restored=False)
    assert scenario.host(103).tree.learner.upstream.was_stranded, "an empty child must continue to wait"
    assert states(scenario) == [Upstream.CUT_OFF] * 3


def test_a_learner_that_reaches_its_own_hosts_is_not_stranded():
    scenario = Scenario(CHAIN).begin()
    refuse(scenario, 101)
    assert states(scenario) == [Upstream.CONNECTED] * 3
    scenario.world.cut(both_ways([101], VOTERS))
    scenario.run(seconds=3)
    refuse(scenario, 101)
    assert states(scenario) == [Upstream.STRANDED, Upstream.CONNECTED, Upstream.CONNECTED]


def test_refused_learners_are_limited_in_number_and_age():
    refused = RefusedLearners(Limits())
    for learner in range(1, Limits().descendants_max + 2):
        refused.add(learner, 0)
    assert refused.current(0) == tuple(range(2, Limits().descendants_max + 2))
    refused.add(5, 20_000_000)
    assert refused.current(30_000_000) == (5,)
