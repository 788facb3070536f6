"""The runner of .ci/run and .ci/nightly: its results, its records, and the stages that run together."""

import os
import re
import signal
import subprocess

import pytest

from tests.rules import ROOT

CHECKED = 'release=1.0; stage checked "echo ran; test ! -e broken" -- source !source/notes'


@pytest.fixture
def start(tmp_path):
    """Starts a script with the given declarations in ``tmp_path``."""
    (tmp_path / "source").mkdir()
    (tmp_path / "source/code").write_text("1")

    def start(declarations, *arguments, **variables):
        script = f'set -euo pipefail; source "$0"; {declarations}; run_stages "$@"'
        environment = {"PATH": os.environ["PATH"], "CI_RECORDS": str(tmp_path / "state/records")} | variables
        command = ["bash", "-c", script, ROOT / ".ci/stages.sh", *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True, **pipes)

    return start


@pytest.fixture
def run(start):
    def run(*arguments, **variables):
        process = start(*arguments, **variables)
        output, _ = process.communicate()
        return process.returncode, output

    return run


def summary_of(output):
    return re.findall(r"(?m)^(\w+) +\d+:\d\d  (\w+)$", output)


@pytest.mark.parametrize(
    "grouping",
    [":", "together true bad good", "together false bad good", "background true bad good", "background false bad good"],
)
@pytest.mark.parametrize(
    ("arguments", "code", "summary"),
    [
        ([], 1, [("bad", "FAILED"), ("good", "passed"), ("total", "FAILED")]),
        (["good"], 0, [("good", "passed"), ("total", "passed")]),
        (["good", "unknown"], 2, []),
    ],
)
def test_the_runner_reports_each_stage_and_fails_if_one_does(run, grouping, arguments, code, summary):
    found, output = run(f"stage bad false; stage good true; {grouping}", *arguments)
    assert (found, summary_of(output)) == (code, summary)


def test_stages_of_a_group_run_at_the_same_time_after_their_preparation(run):
    """Each end of the pipe waits until the other is open."""
    code, output = run('stage a "echo hello >pipe"; stage b "cat pipe"; together "mkfifo pipe" a b')
    assert code == 0
    assert output.count("\nb | hello\n") == 1


def test_background_stages_run_once_and_in_turn_at_the_lowest_priority_beside_the_others(run):
    stages = 'stage a "cat pipe >niceness"; stage b "nice >pipe"; stage c "cat niceness; nice"'
    code, output = run(f'{stages}; background "mkfifo pipe" a c')
    assert (code, output.count("==> ")) == (0, 3)
    assert re.findall(r"c \| (-?\d+)\n", output) == [str(os.nice(0)), str(min(os.nice(0) + 19, 19))]


def test_the_stages_of_a_killed_background_job_fail(run):
    code, output = run("stage a true; stage b true; background true a b; run_labeled() { kill $BASHPID; }")
    assert (code, summary_of(output)) == (1, [("a", "FAILED"), ("b", "FAILED"), ("total", "FAILED")])


@pytest.mark.parametrize("grouping", ["together {} a b", "background {} a c"])
def test_ctrl_c_ends_every_stage_of_a_group(start, grouping):
    stages = "stage a cat message pipe; stage b cat message pipe; stage c cat pipe; "
    with start(stages + grouping.format('"echo ready >message; mkfifo pipe"')) as process:
        for _ in "ab":
            next(line for line in process.stdout if line.endswith("ready\n"))
        os.killpg(process.pid, signal.SIGINT)
        assert "passed" not in process.stdout.read()  # This returns only when no process holds the pipe.
    assert process.returncode == 130


def test_a_stage_is_due_until_it_has_passed_in_full_with_its_present_area(run, tmp_path):
    def state():
        return re.split(r"  +", run(CHECKED, "--list")[1])[1]

    assert state() == "due: this release"
    run(CHECKED, ROUNDS="1")
    assert state() == "due: this release"
    run(CHECKED)
    (tmp_path / "source/notes").write_text("excluded")
    (tmp_path / "elsewhere").write_text("not declared")
    assert state() == "current"
    (tmp_path / "source/code").write_text("2")
    assert state() == "due: area changed"
    (tmp_path / "source/code").write_text("1")
    assert state() == "current"
    (tmp_path / "broken").touch()
    run(CHECKED)
    assert state() == "due: failed"


@pytest.mark.parametrize("area", ["", "-- source"])
def test_a_stage_is_due_once_per_release(run, area):
    run(f"release=1.0; stage a true {area}")
    assert "current" in run(f"release=1.0; stage a true {area}", "--list")[1]
    assert "due: this release" in run(f"release=1.0.1; stage a true {area}", "--list")[1]


def test_the_list_shows_the_last_result_and_a_current_stage_still_runs(run):
    assert "never run" in run(CHECKED, "--list")[1]
    assert ["\nran\n" in run(CHECKED)[1] for _ in range(2)] == [True, True]
    assert re.match(r"checked +current +passed +\d+:\d\d  20\d\d-\S+Z  \S+ +echo ran", run(CHECKED, "--list")[1])


def test_unwritable_records_do_not_fail_a_stage(run):
    code, output = run(CHECKED, CI_RECORDS="source/code/records")
    assert code == 0
    assert "warning: cannot record" in output
