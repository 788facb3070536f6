"""A pytest plugin that gives the marker ``compiled`` to the tests that ``.ci/run`` runs on the compiled build.

These tests pass in both builds. Users install the compiled one, so the plain one waits for the night.
"""

from functools import cache
from pathlib import Path

import pytest

import shardraft

_TESTS = Path(__file__).parents[1]
_UNIT_TESTS = (
    "arguments conformance formats fuzzing host kv learner octets raft router server shards storage transport wire "
    "gateway/test_odd_values.py platform/test_at_once.py test_environments.py"
)
_FAST_PATH_TESTS = "blocking tls/test_handshakes.py tls/test_records.py"
_CLUSTER_TESTS = "blocking cli drills gateway interface process sim system tls tunnel upgrade"
"""The slow tests in these directories run real hosts, which need much less CPU time when compiled."""


@cache
def _is_among(file, paths):
    return any(file.is_relative_to(_TESTS / path) for path in paths.split())


def runs_compiled(file, markers, fixtures=()):
    if "seeds" in markers:
        return True
    if "replaces_code" in markers:
        return False
    if _is_among(file, _UNIT_TESTS):
        return True
    if "slow" in markers:
        # Compiled code silently ignores a patch, so such a test could pass without testing anything.
        return _is_among(file, _CLUSTER_TESTS) and "monkeypatch" not in fixtures
    return "heavy" in markers or _is_among(file, _FAST_PATH_TESTS)


def pytest_addoption(parser):
    parser.addoption("--require-compiled", action="store_true", help="fail unless the compiled build is imported")


def pytest_configure(config):
    if config.getoption("require_compiled") and shardraft.build() != "compiled":
        raise pytest.UsageError(f"{shardraft.__file__} is not compiled")


@pytest.hookimpl(trylast=True)  # After tests/conftest.py has marked the cases of a sweep.
def pytest_itemcollected(item):
    if runs_compiled(item.path, {marker.name for marker in item.iter_markers()}, item.fixturenames):
        item.add_marker(pytest.mark.compiled)
