"""The child process that runs a cluster of shardraft until its parent has finished."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from typing import Final

import shardraft
from bench.fleet.children import answer, next_command
from bench.harness.launching import LOOPBACK, StartError, free_ports
from shardraft.testing import BlockingCluster, cluster
from shardraft_router.blocking import open_router

FOUNDERS: Final = 3
_PLACEMENT_SECONDS_MAX: Final = 120
_STABLE_SECONDS: Final = 3


def main() -> None:
    _, hosts, shards, learners, tls = next_command()
    with ExitStack() as stack:
        config = {"planner": {"settle_ms": 3_000}} if hosts > FOUNDERS else {}
        running = stack.enter_context(cluster(shards=shards, learners=learners, tls=tls, config=config))
        pids = [pid for _, pid in sorted(running.pids.items())]
        joined = _grow(stack, running, hosts, shards) if hosts > FOUNDERS else []
        answer(
            {
                "name": f"shardraft {shardraft.RELEASE}",
                "endpoints": running.endpoints,
                "certificates": str(running.certificates or ""),
                "voters": pids[:FOUNDERS] + joined,
                "learners": pids[FOUNDERS:],
            }
        )
        next_command()


def _grow(stack: ExitStack, running: BlockingCluster, hosts: int, shards: int) -> list[int]:
    """Add hosts, and wait until each has its share of the replicas. Returns the new process ids."""
    pids = []
    for host, port in enumerate(free_ports(hosts - FOUNDERS), FOUNDERS + 1):
        command = [sys.executable, "-P", "-m", "shardraft", "host", "--exit-with-parent", f"--id={host}"]
        command += [
            f"--listen={LOOPBACK}:{port}",
            f"--join={running.endpoint}",
            f"--data-dir={running.data_dir}/{host}",
        ]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        pids.append(process.pid)
    stable_seconds = 0
    with open_router(running.endpoints) as router:
        for _ in range(_PLACEMENT_SECONDS_MAX):
            time.sleep(1)
            held = [len(getattr(each, "shards", ())) for each in router.status()]
            is_spread = (
                len(held) == hosts and min(held) >= FOUNDERS * shards // hosts and sum(held) == FOUNDERS * shards
            )
            stable_seconds = stable_seconds + 1 if is_spread else 0
            if stable_seconds == _STABLE_SECONDS:
                return pids
    raise StartError(f"the planner has not spread the shards over {hosts} hosts within {_PLACEMENT_SECONDS_MAX} s")
