"""Setup for all tests: plugins, Hypothesis, SIGINT, limits, markers, the environment and the garbage collector."""

from __future__ import annotations

import gc
import signal

import pytest
from hypothesis import HealthCheck, settings

from shardraft.platform.files import raise_open_files_limit
from tests.dev_cluster import HAS_PROC

pytest_plugins = ["tests.checks.builds", "tests.checks.shuffling", "tests.checks.skips"]
collect_ignore = ["stages"]

STAGE_TEST_SECONDS_MAX = 3600
"""The timeout in ``tests/stages``, whose tests compile, install, or run for many rounds."""
_first_cases = {}
"""The first case of each test function that has the marker ``sweep``."""

# Hypothesis must generate the same examples in each run, and must not fail because the machine is busy.
settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")

raise_open_files_limit(4096)  # The default of macOS is 256.

# With Python's default of 700 objects, the garbage collector takes a fifth of the time for collecting the tests.
gc.set_threshold(20_000)

# A shell starts background jobs with SIGINT ignored, and child processes would inherit that. A test that interrupts a
# child would then wait forever.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def _hide_the_developers_cluster(tmp_path_factory):
    """A client without an endpoint would otherwise use the cluster of the shell, or of a running ``shardraft dev``."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data-home")))
        for name in ("SHARDRAFT_ENDPOINT", "SHARDRAFT_CERTIFICATES"):
            patch.delenv(name, raising=False)
        yield


def pytest_itemcollected(item):
    if item.path.is_relative_to(item.config.rootpath / "tests/stages"):
        item.add_marker(pytest.mark.timeout(STAGE_TEST_SECONDS_MAX))
    if item.get_closest_marker("linux") and not HAS_PROC:  # The imitation of macOS cannot change sys.platform.
        item.add_marker(pytest.mark.skip(reason="needs Linux"))
    if item.get_closest_marker("sweep") and _first_cases.setdefault(item.function, item) is not item:
        item.add_marker(pytest.mark.heavy)


def pytest_collection_modifyitems(items):
    """Start with the manual's examples. Their test takes minutes, so at the end it would leave workers idle."""
    items.sort(key=lambda item: not item.nodeid.startswith("tests/test_docs.py"))


def pytest_collection_finish():
    """Exempt the modules and the thousands of collected tests from garbage collection, since they live until exit."""
    gc.freeze()
