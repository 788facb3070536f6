"""Every test belongs to a tier, every stage runs on GitHub, and the development tools are pinned."""

import argparse
import os
import re
import shlex
import subprocess
import tomllib
from collections import defaultdict
from functools import cache
from importlib import import_module
from itertools import combinations

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from shardraft import RELEASE
from tests.checks.builds import runs_compiled
from tests.rules import ROOT

TIER_MARKERS = ("slow", "heavy", "seeds", "planted", "nightly", "replaces_code")
TEST_NAME = re.compile(r"^ *(?:async )?def (test_\w+)", re.MULTILINE)
CONTRACTS = ROOT / "tests/contracts"


def output_of(*command):
    """Run a command without the variables of a surrounding make, such as TESTS."""
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


@cache
def stages_of(script):
    _, _, stages = output_of("bash", f".ci/{script}", "--help").partition("\n\n")
    return dict(line.split(maxsplit=1) for line in stages.splitlines())


@cache
def pytest_runs(script):
    return [run for command in stages_of(script).values() for run in runs_of(command)]


@cache
def runs_of(command):
    """Return the parsed arguments of each pytest command that the make command ``command`` runs."""
    parser = argparse.ArgumentParser()
    parser.add_argument("paths", nargs="*")
    parser.add_argument("-s", action="store_true")
    parser.add_argument("--require-compiled", action="store_true")
    for option in ("-m", "-k", "-n", "-o", "--dist", "--durations", "--shuffle", "--ignore"):
        parser.add_argument(option)
    recipes = output_of(*command.split(), "--dry-run")
    lines = re.findall(r"(?:-m |/)pytest ([^;|\n]*)", recipes.replace("\\\n", " "))
    runs = [parser.parse_args(shlex.split(line)) for line in lines]
    for run in runs:
        paths = [path for pattern in run.paths or ["tests"] for path in ROOT.glob(pattern)]
        assert len(paths) >= len(run.paths), f"one of {run.paths} does not exist"
        run.files = {file for path in paths for file in ([path] if path.is_file() else path.rglob("test_*.py"))}
        run.files -= set((ROOT / run.ignore).rglob("*.py") if run.ignore else ())
        run.files -= set(() if run.paths else ROOT.glob("tests/stages/**/*.py"))  # As in tests/conftest.py.
    return runs


def holds(expression, true_words):
    return not expression or eval(expression, {}, defaultdict(bool, dict.fromkeys(true_words, True)))


def selecting(runs, file, markers):
    """Return the runs that select a test of ``file`` with exactly these markers."""
    markers = [*markers, "compiled"] if runs_compiled(file, markers) else markers
    return [run for run in runs if file in run.files and holds(run.m, markers)]


def is_run(file, names, markers, scripts=("run", "nightly")):
    """Returns whether the stages select all tests ``names`` in ``file``, if they have exactly these markers."""
    runs = [run for script in scripts for run in selecting(pytest_runs(script), file, markers)]
    return all(any(holds(run.k, name.split("_")) for run in runs) for name in names)


def test_every_test_belongs_to_a_tier():
    """Collection would need the packages of all stages, so this tries each combination of a file's markers instead."""
    missed = []
    for file in sorted(set(ROOT.glob("tests/**/*.py")) - set(CONTRACTS.glob("store_*.py"))):
        text = file.read_text().replace("mark.sweep", "mark.heavy")
        names = TEST_NAME.findall(text)
        text += "".join(path.read_text() for path in file.parent.glob("conftest.py"))
        used = [marker for marker in TIER_MARKERS if f"mark.{marker}" in text]
        subsets = [subset for size in range(len(used) + 1) for subset in combinations(used, size)]
        missed += [(str(file), subset) for subset in subsets if not is_run(file, names, subset)]
    assert missed == []


@pytest.mark.parametrize("module", ["tests.sim.simulator.test_store", "tests.storage.test_disk_contract"])
def test_each_store_inherits_every_test_of_the_contract(module):
    classes = [value for name, value in vars(import_module(module)).items() if name.startswith("Test")]
    names = {name for file in CONTRACTS.glob("store_*.py") for name in TEST_NAME.findall(file.read_text())}
    assert names - {name for each in classes for name in dir(each)} == set()


def test_a_test_outside_the_tiers_is_found():
    assert not is_run(ROOT / "tests/ports.py", ["test_new"], [])
    assert not is_run(ROOT / "tests/stages/nginx/test_nginx.py", ["test_new"], [], scripts=["run"])
    assert not is_run(ROOT / "tests/test_errors.py", ["test_new"], ["planted"])
    assert not is_run(ROOT / "tests/test_errors.py", ["test_new"], ["nightly"], scripts=["run"])


def test_the_tests_that_skip_in_plain_python_run_compiled():
    skip = re.compile(r'(reason=|skip\()f?"[^"\n]*(compiled build|no fast path)')
    files = [file for file in ROOT.glob("tests/**/test_*.py") if skip.search(file.read_text())]
    assert files
    assert [file for file in files if not runs_compiled(file, [])] == []


@pytest.mark.parametrize("directory", ["raft", "blocking", "cli"])
def test_a_landing_runs_each_test_once_and_the_night_runs_it_plain(directory):
    file = min(ROOT.glob(f"tests/{directory}/test_*.py"))
    for markers in [each for size in range(4) for each in combinations(("slow", "heavy", "replaces_code"), size)]:
        (run,) = selecting(pytest_runs("run"), file, markers)
        is_compiled = run.o == "pythonpath="
        assert not (is_compiled and "replaces_code" in markers)
        assert bool(selecting(runs_of(stages_of("nightly")["plain"]), file, markers)) == is_compiled


def test_a_landing_runs_the_seeds_once_and_compiled():
    (run,) = selecting(pytest_runs("run"), ROOT / "tests/sim/simulator/test_seeds.py", ["seeds"])
    assert run.require_compiled


def test_every_test_target_is_a_stage():
    words = " ".join([*stages_of("run").values(), *stages_of("nightly").values()]).split()
    targets = re.findall(r"^(test[\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    # These run a part of what test-python, test and test-compiled run.
    assert set(targets) - set(words) == {"test-newest", "test-slow"}


def test_every_supported_python_is_tested_compiled():
    oldest, *versions = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert f'python-version: "{oldest}"' in (ROOT / ".github/workflows/ci.yml").read_text()
    assert versions
    for version in versions:
        assert stages_of("nightly")[f"python{version}"] == f"make test-python VERSION={version}"
        assert f"'{version}'" in (ROOT / ".github/workflows/nightly.yml").read_text()


def test_the_help_describes_every_target_once_and_all_are_phony():
    targets = sorted(re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert sorted(re.findall(r"(?m)^  ([a-z][\w-]*) +\S", output_of("make", "help"))) == targets
    (phony,) = re.findall(r"(?m)^\.PHONY: (.+)", output_of("make", "--print-data-base", "help"))
    assert sorted(phony.split()) == targets


def test_github_runs_every_stage_of_a_landing():
    """The nightly workflow needs no such test, because it asks its script for the stages."""
    jobs = re.findall(r"- stages: (.+)", (ROOT / ".github/workflows/ci.yml").read_text())
    assert sorted(" ".join(jobs).split()) == sorted(stages_of("run"))


def test_actions_are_pinned_by_hash():
    actions = re.findall(r"uses: (\S+)", "".join(path.read_text() for path in ROOT.glob(".github/workflows/*")))
    assert actions
    assert [action for action in actions if not re.search("@[0-9a-f]{40}$", action)] == []


def after_declarations(command):
    """Return the output of a shell command that sees the variables of .ci/nightly."""
    script = (ROOT / ".ci/nightly").read_text().replace('run_stages "$@"', command)
    return output_of("bash", "-c", script, ".ci/nightly")


@cache
def areas():
    lines = after_declarations('for name in "${names[@]}"; do echo "$name" "${areas[$name]}"; done').splitlines()
    return {name: paths for name, *paths in map(str.split, lines)}


def is_in_area(file, stage):
    matches = [path for path in areas()[stage] if file.is_relative_to(ROOT / path.removeprefix("!"))]
    return bool(matches) and not any(path.startswith("!") for path in matches)


def test_the_nightly_script_knows_the_release():
    assert after_declarations('echo "$release"') == f"{RELEASE}\n"


def test_an_area_exists_and_contains_the_tests_that_its_stage_names():
    for name, paths in areas().items():
        assert [path for path in paths if not (ROOT / path.removeprefix("!")).exists()] == [], name
        if paths:
            files = {file for run in runs_of(stages_of("nightly")[name]) if run.paths for file in run.files}
            assert [file for file in files if not is_in_area(file, name)] == [], f"add these to the area of {name}"


@pytest.mark.parametrize(
    ("edited", "due"),
    [("shardraft/cli/du.py", []), ("docs/python/locks.md", []), ("shardraft/gateway/ui/static/main.js", ["ui"])],
)
def test_an_edit_makes_only_the_stages_of_its_area_due(edited, due):
    assert (ROOT / edited).exists()
    assert [name for name in areas() if is_in_area(ROOT / edited, name)] == due


def test_the_constraints_pin_every_requirement_and_name_no_index():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = project["dependency-groups"] | {"bench-peers": []}  # Comparisons use the newest release of each system.
    lists = [project["project"]["dependencies"], *project["project"]["optional-dependencies"].values()]
    pins = defaultdict(list)
    for line in re.findall(r"(?m)^[^#\n].*", (ROOT / "constraints.txt").read_text()):
        pin = re.fullmatch(r"([\w-]+)==([\w.]+)( ; .+)?", line)
        assert pin, line
        pins[pin[1]].append(pin[2])
    for wanted in [Requirement(line) for lines in (*lists, *groups.values()) for line in lines if type(line) is str]:
        versions = pins[canonicalize_name(wanted.name)]
        assert {version in wanted.specifier for version in versions} == {True}, f"{wanted}: run make constraints"
