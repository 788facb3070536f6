"""Prepares the imitation of a platform, and runs programs in it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from shardraft import testing
from tests.rules import ROOT

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("PLATFORMS_CACHE") or ROOT / "build/platforms").resolve()


def run(*command, cwd=ROOT, **variables):
    """Run a command that must succeed, and return its output. Python under Wine needs pipes as its streams."""
    streams = {"input": b"", "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, check=False, **streams)
    output = done.stdout.decode(errors="replace")
    print(output)
    assert done.returncode == 0
    return output


def prepare(platform):
    """Return the directory with the downloads for ``platform``."""
    run(HERE / "prepare.sh", platform, CACHE / platform, sys.executable)
    return CACHE / platform


def copy_sources(target):
    """Copy the working tree, without the files that Git ignores."""
    names = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in names.splitlines():
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)
    return target


def run_guest(python, *files, drive=""):
    """Run files of ``guest`` with ``python``, beside a native cluster with TLS. Returns pytest's output.

    ``drive`` is the drive on which ``python`` finds this machine's files.
    """
    with testing.cluster(tls=True) as cluster:
        variables = {"SHARDRAFT_ENDPOINT": cluster.endpoint, "SHARDRAFT_CERTIFICATES": f"{drive}{cluster.certificates}"}
        return run(python, "-m", "pytest", "--tb=short", *files, cwd=HERE / "guest", **variables)
