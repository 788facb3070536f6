"""What the tests of upgrades share."""

from pathlib import Path

import pytest

from tests.upgrade.released import unpack


@pytest.fixture(scope="session")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of the last release."""
    directory = tmp_path_factory.mktemp("released")
    reason = unpack(directory)
    if reason:
        pytest.skip(reason)
    return directory
