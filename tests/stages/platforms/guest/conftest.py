import os
import subprocess
import sys

import pytest

from shardraft_router.blocking import open_router


@pytest.fixture(autouse=True)
def _work_in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="session")
def router():
    with open_router(os.environ["SHARDRAFT_ENDPOINT"], timeout_seconds=60) as opened:
        yield opened


@pytest.fixture
def shardraft():
    """A function that runs a command, and checks that it ends with one of ``codes`` and without a traceback."""

    def run(*arguments, codes=(0,), stdin=b""):
        command = [sys.executable, "-m", "shardraft", *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=120, check=False)
        assert b"Traceback" not in done.stderr, done.stderr.decode(errors="replace")
        assert done.returncode in codes, done.stderr
        return done

    return run
