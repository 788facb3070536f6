"""Earlier versions refuse to replay staged transactions, whose rules they lack."""

import subprocess

import pytest

from shardraft.levels import PARALLEL_PREPARE_LEVEL
from tests.formats.test_level_6 import ARCHIVE
from tests.process.server_process import environment_of, python_of
from tests.upgrade.conftest import in_tiers
from tests.upgrade.released import LEVELS

pytestmark = pytest.mark.slow

EARLIER = [commit for commit, level in LEVELS.items() if level == PARALLEL_PREPARE_LEVEL][1:]  # 0.4.0 has no archives.


@pytest.mark.parametrize("commit", in_tiers(EARLIER), ids=lambda commit: commit[:7])
def test_an_earlier_version_writes_no_backup_of_a_time_between_apply_and_commit(tmp_path, released):
    arguments = ["backup", tmp_path / "past", "--from", ARCHIVE, "--at", "2026-01-01T00:00:02Z"]
    command = [*python_of(released), "-m", "shardraft", *arguments]
    done = subprocess.run(command, cwd=released, env=environment_of(released), capture_output=True, text=True)
    assert done.returncode == 1
    assert "unknown kind of transaction step" in done.stderr
    assert not list(tmp_path.iterdir())
