"""Reads per second at a learner under each policy, and their CPU time: ``python -m bench.replica_reads``.

The cluster runs the version of shardraft that this script imports. To compare stale reads with another version, put
that version's checkout and its ``router`` directory on PYTHONPATH, and run this file with ``--policies stale``.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import trio

from shardraft_router import Bounded, Linearizable, ReadPolicy, Router, Stale, open_router

POLICIES: dict[str, Callable[[Router], ReadPolicy]] = {
    "stale": lambda router: Stale(),
    "bounded": lambda router: Bounded(0.2),
    "causal": lambda router: router.causal(),
    "bounded-0": lambda router: Bounded(0),
    "leader": lambda router: Linearizable(),
}
KEYS = [b"key-%d" % number for number in range(1_000)]


def cpu_seconds(pids: list[int]) -> float:
    """Return the total CPU time of the main threads of these processes."""
    return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in pids) / 1e9


async def read_for(router: Router, policy: ReadPolicy, tasks: int, seconds: float) -> int:
    """Read with ``tasks`` concurrent tasks for ``seconds``, and return the number of completed reads."""
    begun = 0
    end = time.monotonic() + seconds

    async def read() -> None:
        nonlocal begun
        while time.monotonic() < end:
            begun += 1
            await router.read(KEYS[begun % len(KEYS)], policy)

    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(read)
    return begun


async def measure(endpoint: str, pids: list[int], options: argparse.Namespace) -> None:
    async with open_router(endpoint) as router:
        await router.put_many(dict.fromkeys(KEYS, bytes(100)))
        for name in options.policies:
            policy = POLICIES[name](router)
            await read_for(router, policy, options.tasks, 0.5)
            client, hosts = time.process_time(), cpu_seconds(pids)
            reads = await read_for(router, policy, options.tasks, options.seconds)
            client, hosts = time.process_time() - client, cpu_seconds(pids) - hosts
            print(
                f"{name:10} {reads / options.seconds:9,.0f} reads/s;"
                f" CPU per read: client {client / reads * 1e6:5.1f} us, cluster {hosts / reads * 1e6:5.1f} us"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--policies", nargs="+", choices=POLICIES, default=list(POLICIES))
    parser.add_argument("--tasks", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each policy")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        ready = Path(directory, "ready.json")
        command = [sys.executable, "-m", "shardraft", "dev", "--data-dir", "data", "--ready-file", str(ready)]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as cluster:
            try:
                while not ready.exists():
                    if cluster.poll() is not None:
                        sys.exit("the cluster did not start")
                    time.sleep(0.1)
                layout = json.loads(ready.read_text())
                pids = [process["pid"] for process in layout["hosts"] + layout["learners"]]
                trio.run(measure, layout["hosts"][0]["endpoint"], pids, options)
            finally:
                cluster.terminate()


if __name__ == "__main__":
    main()
