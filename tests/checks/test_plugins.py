"""Skips, the random order, timeouts and reserved ports."""

import os
import re
import socket
import subprocess
import sys

import pytest

from tests.ports import BLOCKS, LOOPBACK, reserve_port, reserve_ports
from tests.rules import ROOT

SKIPPING = """
import pytest
@pytest.mark.skip("no such program")
def test_marked(): pass
def test_called(): pytest.skip("no such program")
def test_conformance(): pytest.skip("the conformance data is not at hand")
"""


def run_pytest(directory, *arguments, tier=""):
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TEST_TIER": tier}
    command = [sys.executable, "-m", "pytest", "-ptests.checks.skips", "-ptests.checks.shuffling", *arguments]
    return subprocess.run(command, cwd=directory, env=os.environ | environment, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tier", "code", "text"),
    [
        ("", 0, "skipped 2: no such program"),
        ("landing", 1, "1 failed, 1 skipped, 2 e"),
        ("nightly", 1, "2 failed, 2 e"),
    ],
)
def test_an_unexpected_skip_fails_only_in_ci(tmp_path, tier, code, text):
    (tmp_path / "test_functions.py").write_text(SKIPPING)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_module')")
    done = run_pytest(tmp_path, "--continue-on-collection-errors", tier=tier)
    assert text in done.stdout
    assert done.returncode == code


@pytest.mark.slow
def test_a_seed_determines_the_order_also_of_a_subset(tmp_path):
    def order(*arguments):
        return re.findall(r"::test_(\d)", run_pytest(tmp_path, "-v", *arguments).stdout)

    (tmp_path / "test_many.py").write_text("".join(f"def test_{number}(): pass\n" for number in range(10)))
    first = order("--shuffle=1")
    assert first != sorted(first) == list("0123456789")
    assert order("--shuffle=2") != first
    assert order("--shuffle=1", "--deselect=test_many.py::test_3") == [each for each in first if each != "3"]


def test_tests_have_a_timeout(pytestconfig):
    assert float(pytestconfig.getini("timeout")) > 0


def test_a_reserved_port_is_returned_once_and_its_block_is_locked():
    ports = [reserve_port(), *reserve_ports(5), reserve_port()]
    assert len(set(ports)) == 7
    with socket.socket(type=socket.SOCK_DGRAM) as lock, pytest.raises(OSError, match="in use"):
        lock.bind((LOOPBACK, ports[0] - ports[0] % BLOCKS.step))
