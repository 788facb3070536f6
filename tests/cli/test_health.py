"""The text that ``shardraft health`` prints."""

import json
import os
import re
import shutil
import signal

import pytest

from docs.tools.finding_reference import EXAMPLE_VALUES
from shardraft.admin.health.causes import IN_A_DEPLOYMENT, Cause
from shardraft.admin.health.findings import Finding
from shardraft.admin.health.verdict import Health, StopCheck, health_of
from shardraft.cli.health import _lines_of
from shardraft.cli.main import run
from tests.admin.test_redundancy import view_on
from tests.dev_cluster import dev_cluster
from tests.eventually import eventually
from tests.rules import ROOT


def test_each_finding_ends_with_the_code_by_which_the_manual_lists_it():
    finding = Finding("warning", "throttled", "host 1 is throttled", "raise the CPU limit", (1,), ())
    lines = _lines_of(Health("healthy", (finding,)))
    assert lines == ["healthy", "- warning: host 1 is throttled [throttled]", "  remedy: raise the CPU limit"]


def test_the_remedy_for_a_dead_host_is_printed_once_as_the_manual_shows():
    shown = (ROOT / "docs/operate/monitoring.md").read_text().split("```")[1].strip().splitlines()
    for line, example in zip(
        _lines_of(health_of(view_on(["10.0.0.1", "10.0.0.2", "10.0.0.3"], down=(3,)))), shown, strict=True
    ):
        assert line.split()[-1] == example.split()[-1] if line[0] == "-" else line == example


@pytest.mark.parametrize(
    ("ids", "named"), [((2,), "host 2"), ((101,), "learner 101"), ((2, 101), "host 2 and learner 101")]
)
def test_a_stop_check_calls_a_learner_a_learner(ids, named):
    health = Health("healthy", (), StopCheck(ids[0], True, (), ids))
    assert _lines_of(health, learners={101, 102}) == [f"safe to stop {named}"]


def test_every_remedy_is_printed_completely_with_at_most_one_command_per_line():
    def words(text):
        return [word for word in re.findall(r"[\w-]+", text.lower()) if word != "and"]

    for cause in Cause:
        remedy = cause.remedy.text(**EXAMPLE_VALUES)
        _, _, *lines = _lines_of(Health("healthy", (Finding("warning", "code", "reason", remedy, (), ()),)))
        assert all(line.count("shardraft ") <= 1 for line in lines), cause
        assert words("\n".join(lines)) == words(f"remedy: {remedy}")
        # A command that the remedy only mentions must not look like a step to copy.
        assert not any(re.fullmatch(r" +shardraft (archive|host --join|member|split)", line) for line in lines), cause


@pytest.mark.slow
def test_the_steps_for_a_deployment_are_omitted_only_for_the_dev_cluster(tmp_path, monkeypatch, capsys):
    def health(*options):
        run(["health", "--endpoint", endpoint, *options])
        return capsys.readouterr().out

    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    layout = tmp_path / "shardraft/dev/cluster.json"
    layout.parent.mkdir(parents=True)
    with dev_cluster(tmp_path, "--shards=1", "--learners=0", "--no-http", "--no-restart") as dev:
        endpoint = dev.endpoints[1]
        os.kill(dev.pids[0], signal.SIGKILL)
        eventually(lambda: "in a deployment:" in health())
        # A stopped dev cluster once used the port of one host.
        layout.write_text(json.dumps({"hosts": [{"endpoint": endpoint}]}))
        assert "in a deployment:" in health()
        shutil.copy(dev.data_dir / "cluster.json", layout)
        text = health()
        assert "shardraft drain 1" in text
        assert "deploy" not in text
        assert IN_A_DEPLOYMENT in health("--json")
    assert "deploy" not in health("--timeout=1")


def test_the_help_lists_health_under_inspect(capsys):
    assert run(["--help"]) == 0
    assert re.findall(r"(?m)^  (\w+)", capsys.readouterr().out.split("Inspect:")[1])[:3] == ["status", "health", "tree"]


@pytest.mark.parametrize("group", ["deploy", "member", "certificates", "tokens"])
def test_the_help_of_a_group_has_complete_summaries(group, capsys):
    assert run([group, "--help"]) == 0
    assert "..." not in capsys.readouterr().out.split("Commands:")[1]
