"""The catalog of findings agrees with the manual, and root causes select their own remedies."""

import re

import attrs
import click
import pytest

from docs.tools.finding_reference import EXAMPLE_VALUES
from shardraft.admin.health.causes import Cause
from shardraft.admin.health.codes import CODES
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.main import group
from shardraft.requests import Readiness
from shardraft.requests.admin import LevelStatus
from tests.admin.test_health import cluster
from tests.admin.test_redundancy import view_on
from tests.drills.drill import commands_in
from tests.rules import ROOT
from tests.test_docs import HEADING, anchor_of


def outline(command):
    """Return the names and the options of a command line, after checking that they exist."""
    found, names = group, []
    while isinstance(found, click.Group) and len(names) < len(command):
        names.append(command[len(names)])
        found = found.get_command(click.Context(found), names[-1])
    assert found is not None, command
    options = {word for word in command if word.startswith("--")}
    assert options <= {name for each in found.params for name in (*each.opts, *each.secondary_opts)}, command
    return " ".join(names), options


def test_every_cause_belongs_to_a_code_and_is_described_where_there_are_several():
    assert {cause for code in CODES.values() for cause in code.causes} == set(Cause) - {Cause.UNKNOWN}
    assert all(cause.remedy.situation for code in CODES.values() if len(code.causes) > 1 for cause in code.causes)


def test_the_page_has_one_heading_for_each_code_and_its_links_work():
    page = (ROOT / "docs/troubleshooting/findings.md").read_text()
    assert re.findall(r"(?m)^### (.+)", page) == list(CODES)
    for target, anchor in set(re.findall(r"\]\(([\w/.-]+)#?([\w-]*)\)", page)):
        linked = ROOT / "docs/troubleshooting" / target
        assert anchor in ["", *map(anchor_of, HEADING.findall(linked.read_text()))], target


def test_the_page_has_each_remedy_once_and_links_to_it_from_the_other_codes():
    page = (ROOT / "docs/troubleshooting/findings.md").read_text()
    assert page.count("- Procedure: ") == page.count("- Remedy: ") == len(set(Cause) - {Cause.UNKNOWN})
    assert page.count("`shardraft drain machine:3`") == 1
    sections = dict(section.split("\n", 1) for section in page.split("\n### ")[1:])
    for name, code in CODES.items():
        for cause in code.causes:
            first = next(other for other in CODES if cause in CODES[other].causes)
            assert cause.remedy.situation in sections[first]
            assert first == name or f"[{first}](#{first})" in sections[name]


def test_every_command_and_option_of_a_remedy_exists():
    assert [outline(command) for cause in Cause for command in commands_in(cause.remedy.steps.format(**EXAMPLE_VALUES))]


@pytest.mark.parametrize("cause", [each for each in Cause if each.remedy.deployment_steps], ids=lambda each: each.name)
def test_the_commands_for_a_deployment_are_those_of_the_procedure_in_its_order(cause):
    for steps in cause.remedy.deployment_steps.split("; "):
        # A remedy names the general procedure that it ends with, if that is on another page.
        (page,) = re.findall(r"docs/([\w/-]+\.md)", steps) or [cause.remedy.page.partition("#")[0]]
        lines = iter(re.findall(r"shardraft ([^`\n]+)", (ROOT / "docs" / page).read_text().replace("\\\n", "")))
        for name, options in map(outline, commands_in(steps)):
            assert any(line.startswith(name) and options <= set(line.split()) for line in lines), (page, name, options)


def test_a_remedy_that_a_deployment_would_refuse_or_overwrite_has_steps_for_it():
    by_hand = "empty (its )?data directory|--processes|--parent|--join|upgrade it"
    lacking = {each for each in Cause if re.search(by_hand, each.remedy.steps) and not each.remedy.deployment_steps}
    assert lacking == {Cause.SAME_ID}, "only that cause cannot arise in a deployment, which assigns the ids"


def test_a_new_machine_gets_its_zone_and_settings_before_its_rollout_and_nothing_is_founded():
    for steps in (each.remedy.deployment_steps for each in Cause if each is not Cause.ALL_HOSTS_EMPTY):
        assert "--found" not in steps
        assert "--host NEW" not in steps or re.search("NEW@ZONE.*copy your settings.*rollout prod NEW", steps)


def test_a_dead_host_has_one_remedy_with_its_id_and_address():
    unreachable, missing = health_of(view_on("abc", down=(3,))).findings
    assert (unreachable.remedy, unreachable.page) == (missing.remedy, "docs/operate/maintenance.md#replacing-a-machine")
    assert all(each in missing.remedy for each in ("drain 3`", "prod c --rejoin`", "drain machine:3`", "--forget c`"))


@pytest.mark.parametrize(("machines", "down"), [("abc", (3,)), ("abcc", (3, 4)), ("abc", (2, 3)), ("abcd", (4,))])
def test_a_host_that_answers_for_another_cluster_is_never_to_be_replaced(machines, down):
    view = view_on(machines, down=down)
    health = health_of(attrs.evolve(view, foreign_hosts=down), can_stop=1)
    assert [each.code for each in health.findings] == [each.code for each in health_of(view).findings]
    for finding in (*health.findings, *health.can_stop.findings):
        assert "keep that data" in finding.remedy
        assert not re.search("replace|remove|drain|recover", finding.remedy)


def test_a_founder_that_has_not_started_is_named():
    view, level = view_on("abc", down=(3,)), LevelStatus(unstarted_founders=(3,))
    blank = {"term": 0, "leader": 0, "commit_index": 0, "applied_index": 0}
    empty = [
        attrs.evolve(host, level=level, shards=tuple(attrs.evolve(each, **blank) for each in host.shards))
        for host in view.hosts
    ]
    findings = {each.code: each for each in health_of(view_of(empty, view.shard_map, view.unreachable)).findings}
    unreachable = findings["host-unreachable"]
    assert "founder 3 has not started" in unreachable.reason
    assert unreachable.remedy.startswith("start host 3 with the same peers")
    assert "`shardraft deploy rollout prod c --wheel WHEEL`" in unreachable.remedy


def test_founding_is_mentioned_only_if_every_process_answers_and_is_empty():
    replica = attrs.evolve(cluster()[1].shards[0], term=0, leader=0, commit_index=0, applied_index=0)
    empty = [attrs.evolve(each, shards=(replica,)) for each in cluster()]
    (finding,) = health_of(view_of(empty)).findings
    assert re.search("has ever had data, do not found it.*only if it is new.*--found", finding.remedy)
    assert "recover" not in finding.remedy
    survivor = cluster()[2]
    for view in (
        view_of(empty[:2]),
        view_of([*empty[:2], survivor]),
        view_of([*empty, attrs.evolve(survivor, host=101, tier=1)]),
        view_of(empty, None, [Unreachable(4, "h:4", "refused")]),
        view_of([*empty[:2], attrs.evolve(empty[2], readiness=Readiness(True, conflict="another cluster"))]),
    ):
        assert not re.search("--found|--no-bootstrap", str(health_of(view)))


def test_a_readiness_code_of_a_later_version_is_reported():
    *others, third = cluster()
    (finding,) = health_of(view_of([*others, attrs.evolve(third, readiness=Readiness(False, "new", "{why}"))])).findings
    assert (finding.code, finding.remedy) == ("new", "see the log of that process")


@pytest.mark.parametrize(
    ("readiness", "verdict", "codes"),
    [
        (Readiness(True, strict_reason=""), "healthy", []),
        (Readiness(True, strict_reason="empty"), "healthy", ["strict-probe-failed"]),
        (Readiness(False, "catching-up", "waits", "", "empty"), "degraded", ["catching-up", "strict-probe-failed"]),
        (Readiness(False, "catching-up", "waits", "", "waits"), "degraded", ["catching-up"]),
    ],
)
def test_the_reason_of_the_strict_probe_is_reported_once(readiness, verdict, codes):
    *others, third = cluster()
    health = health_of(view_of([*others, attrs.evolve(third, readiness=readiness)]))
    assert (health.verdict, [each.code for each in health.findings]) == (verdict, codes)
    assert all(each.reason.endswith(readiness.strict_reason) for each in health.findings[-1:])
