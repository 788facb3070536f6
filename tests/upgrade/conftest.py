"""Fixtures that provide the source tree of each earlier version."""

from pathlib import Path

import pytest

from tests.upgrade.released import LEVELS, unpack


def in_tiers(commits):
    """Return parameters with which every change tests the first and the last commit, and the night tests the others."""
    first, *between, last = commits
    return [first, *(pytest.param(commit, marks=pytest.mark.nightly) for commit in between), last]


@pytest.fixture(params=in_tiers(LEVELS), ids=lambda commit: commit[:7])
def commit(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def released(tmp_path_factory: pytest.TempPathFactory, commit: str) -> Path:
    """The source tree of an earlier version."""
    directory = tmp_path_factory.getbasetemp() / commit  # Shared, so that its bytecode is compiled once.
    reason = "" if directory.exists() else unpack(directory, commit)
    if reason:
        pytest.skip(reason)
    return directory
