"""How a history is recorded, and how its failures are counted, excused and shown."""

import math
import re
from dataclasses import replace
from pathlib import Path

import pytest

from tests.system import checks, known_faults
from tests.system.cluster import ROOT
from tests.system.histories import WORLD, event, fault, judged, read, ttls, write
from tests.system.history import History, Recorder
from tests.system.planted import BUGS
from tests.system.report import Report, describe_failures
from tests.system.world import draw_world

LOST_LOCK = event("hold", 0, 30, ttl=10, lock="held", fencing=1)
STALE_READ = [write(21, "a", 1), write(22, "b", 2), read(23, "a", 1)]


@pytest.fixture
def recorder(tmp_path):
    (tmp_path / "history").mkdir()
    return Recorder(tmp_path, "trio.1")


def test_the_call_of_a_killed_process_may_have_applied(recorder, tmp_path):
    recorder.begin("write", timeout=1)
    with open(tmp_path / "history/trio.1.jsonl", "a") as file:
        file.write('{"id": "trio.1-1", "outcome": "no')
    (call,) = History.read(tmp_path).calls
    assert (call.ended, call.may_have_applied, call.is_ok) == (math.inf, True, False)


def test_an_unmet_expectation_fails_its_check_and_shows_the_keys_that_differ(recorder, tmp_path):
    recorder.expect("commands_have_their_effect", "an export", {"a": 1}, {"a": 1})
    recorder.expect("commands_have_their_effect", "an import", {"a": 1}, {"a": 1, "b": 2})
    history = History.read(tmp_path)
    failures, report = judged(*history.events)
    assert report.counts["commands_have_their_effect"] == {"passed": 1, "FAILED": 1}
    assert "found {'b': None}, expected {'b': 2}" in describe_failures(failures, history)


def test_every_expectation_names_a_check():
    texts = [path.read_text() for path in Path(__file__).parent.rglob("*.py")]
    names = {name for text in texts for name in re.findall(r'\.expect\(\s*"(\w+)"', text)}
    assert names
    assert names <= (checks.SAFETY | checks.HARM).keys()


def test_a_failure_shows_only_the_calls_that_conflict():
    failures, _ = judged(*[read(moment, None, 0) for moment in range(20)], *STALE_READ)
    shown = {each.id for each in failures["keys_are_linearizable"][0].events}
    assert shown >= {each.id for each in STALE_READ}
    assert len(shown) <= 4


def test_a_stall_leaves_harm_unjudged_but_not_safety():
    failures, report = judged(LOST_LOCK, *STALE_READ, event("stall", 20, 26, seconds={"host-1": 5}))
    assert list(failures) == ["keys_are_linearizable"]
    assert "1 not judged because the machine stalled" in report.summary()
    assert "holders_keep_their_locks" in report.idle_checks


def test_the_stall_of_another_program_excuses_nothing():
    assert judged(LOST_LOCK, event("stall", 20, 26, seconds={"flood": 5}))[0]


def test_a_report_of_safety_ignores_harm():
    assert not Report(judges_harm=False).judge(History([LOST_LOCK]), WORLD)


def test_a_known_fault_is_excused_only_in_a_released_process_and_only_with_its_cause(monkeypatch):
    known = known_faults.KnownFault("outdated TTLs", ("lists_report_current_ttls",), lambda _, read: read.listed[0] < 5)
    monkeypatch.setattr(known_faults, "KNOWN_FAULTS", [known])
    with_cause, without_cause = [ttls(4)], [ttls(6)]
    released = replace(WORLD, released=["trio"])
    failures, report = judged(*with_cause, world=released)
    assert not failures
    assert "excused as the release's fault" in report.summary()
    assert judged(*without_cause, world=released)[0]
    assert judged(*with_cause, world=replace(WORLD, released=["host-1", "asyncio"]))[0]


def test_the_world_of_a_landing_runs_only_this_version():
    seed = int(re.search(r"test-system .*SEED=(\d+)", (ROOT / ".ci/run").read_text())[1])
    assert draw_world(seed, has_release=True).released == []


def test_the_world_for_cut_links_has_enough_hosts_for_each_shape():
    seed = int(re.search(r"SEED=(\d+) .*cut_links", (ROOT / "Makefile").read_text())[1])
    assert len(draw_world(seed, has_release=True).hosts) == 5


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_fits_the_source(name):
    assert BUGS[name].checks <= (checks.SAFETY | checks.HARM).keys()
    for path, correct, _ in BUGS[name].edits:
        assert (ROOT / path).read_text().count(correct) == 1, path


@pytest.mark.parametrize(
    ("killed", "moment", "ended", "holds"),
    [("host-2", 21, 47, True), ("host-1", 21, 47, False), ("host-2", 40, 47, False), ("host-2", 21, 80, False)],
)
def test_a_connection_gets_more_time_only_if_its_peer_died_before_noticing_the_cut(killed, moment, ended, holds):
    ends = [["host-1", "host-2"]]
    cut = fault("cut links", 20, ended, shape="one way", directions=ends, connected=ends)
    failures, _ = judged(cut, fault("kill", moment, ended, killed))
    assert ("cut_connections_close" not in failures) == holds
