"""A supervisor that is process 1 reaps what it inherits, and the units let it restart a killed child."""

import subprocess
import sys

import pytest

from tests.rules import ROOT

# A subreaper inherits orphans as process 1 does, and needs no privileges.
PROGRAM = """
import ctypes, os, subprocess, trio
from shardraft.server.processes import orphans
from shardraft.server.processes.supervisor import BaseSupervisor, ChildCommand

PR_SET_CHILD_SUBREAPER = 36
assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
os.getpid, orphans.REAP_SECONDS = lambda: 1, 0.001

class Supervisor(BaseSupervisor):
    async def _run_once(self, child):
        async with self._execute(child, stdout=subprocess.PIPE, inherited=(), environment=os.environ) as process:
            orphan = int(await process.stdout.receive_some())
            os.kill(orphan, 9)
            while os.path.exists(f"/proc/{orphan}") or os.path.exists(f"/proc/{process.pid}"):
                await trio.lowlevel.checkpoint()
            return await process.wait()

command = ChildCommand("child", ("sh", "-c", "(sleep 600 & echo $!); exit 7"))
trio.run(Supervisor([command], restart=False, print_line=print).run)
"""


def test_orphans_are_reaped_and_a_child_keeps_its_exit_code():
    result = subprocess.run([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True, timeout=60, check=True)
    assert "ended with exit code 7" in result.stdout


@pytest.mark.parametrize("unit", ["shardraft-host@.service", "shardraft-gateway.service"])
def test_systemd_does_not_stop_a_service_for_one_killed_child(unit):
    assert "OOMPolicy=continue" in (ROOT / "examples/deploy" / unit).read_text().splitlines()
