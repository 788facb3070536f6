"""Clients, hosts and the tests themselves on Linux, with the limits of macOS that ``like_macos.c`` lists."""

import os
import shlex
import sys

import pytest

from tests.platform.imitation import MACOS
from tests.stages.platforms.running import HERE, prepare, run, run_guest

TESTS = os.environ.get("MACOS_TESTS", "tests/platform tests/storage --ignore-glob=*_contract.py").split()
"""The everyday tests that depend most on the system. ``MACOS_TESTS=tests`` runs all."""


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    directory = tmp_path_factory.mktemp("macos")
    library, launcher = directory / "like_macos.so", directory / "python"
    run("cc", "-shared", "-fPIC", HERE / "like_macos.c", "-o", library)
    (directory / "sitecustomize.py").write_text(MACOS.replace(" pwritev", ""))  # macOS has it since version 11.
    command = ["env", f"LD_PRELOAD={library}", f"PYTHONPATH={directory}:{prepare('macos')}", sys.executable]
    launcher.write_text(f'#!/bin/sh\nulimit -Sn 256\nexec {shlex.join(command)} "$@"\n')
    launcher.chmod(0o755)
    return launcher


def test_the_clients(python):
    assert "passed" in run_guest(python, "clients.py")


def test_the_hosts(python):
    assert "passed" in run(python, "-m", "pytest", HERE / "guest/macos_hosts.py")


def test_the_example_of_the_read_tree_shows_cpu_time_as_unknown(python):
    assert " / ?" in run(python, "examples/read_tree.py", COLUMNS="120")


def test_the_everyday_tests(python):
    markers = "not (slow or heavy or seeds or planted or nightly)"
    # Without a tier, the tests that need Linux may skip.
    assert "passed" in run(python, "-m", "pytest", "--tb=short", "-m", markers, *TESTS, TEST_TIER="")
