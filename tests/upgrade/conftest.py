"""Fixtures that provide the source tree of an earlier version. A test chooses its versions with ``versions``."""

import subprocess
from pathlib import Path

import pytest

from shardraft.levels import LEVEL_MIN
from tests.eventually import eventually
from tests.process.cluster import READY_SECONDS_MAX
from tests.process.server_process import environment_of, python_of
from tests.upgrade.released import COMMITS, RELEASES, unpack

ROLLING = [version for version, (_, level) in RELEASES.items() if level >= LEVEL_MIN]
"""The versions whose processes can run beside those of this version."""


def since(first):
    """Return the version ``first`` and all later ones."""
    return list(RELEASES)[list(RELEASES).index(first) :]


def versions(*names):
    """Run a test with these versions: with the last for every change, and with the others at night."""
    *others, last = names
    return pytest.mark.parametrize(
        "version", [*(pytest.param(name, marks=pytest.mark.nightly) for name in others), last]
    )


def run_python(source_tree, *arguments, expected=0):
    """Run Python with the shardraft in ``source_tree`` (None for this version), and return all its output."""
    command = [*python_of(source_tree), *map(str, arguments)]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(command, env=environment_of(source_tree), **pipes, timeout=180, check=False)
    assert done.returncode == expected, done.stdout
    return done.stdout


def run_command(source_tree, *arguments, expected=0):
    return run_python(source_tree, "-m", "shardraft", *arguments, expected=expected)


def await_earlier_cluster(cluster, version):
    """Wait until all processes of ``version`` have its level and serve. The oldest ones do not report readiness."""

    def is_serving(status):
        has_shards = status is not None and len(status.shards) >= cluster.shards
        has_level = has_shards and status.level.in_use == RELEASES[version][1]
        return has_level and all(shard.applied_index for shard in status.shards)

    eventually(lambda: all(map(is_serving, map(cluster.status, cluster.processes))), within_seconds=READY_SECONDS_MAX)


def tree_of(version: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the source tree of an earlier version, or skip the test if the Git history lacks it."""
    directory = tmp_path_factory.getbasetemp() / version  # Shared, so that its bytecode is compiled once.
    reason = "" if directory.exists() else unpack(directory, COMMITS[version])
    if reason:
        pytest.skip(reason)
    return directory


@pytest.fixture
def released(tmp_path_factory: pytest.TempPathFactory, version: str) -> Path:
    """The source tree of the test's ``version``."""
    return tree_of(version, tmp_path_factory)
