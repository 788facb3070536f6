"""Serves reads from a tree of learners, at no cost to the leaders, and shows how they spread as learners join.

    python examples/read_tree.py

Starts a local cluster of three hosts and one learner, and reads the same keys from the leaders and then from the
learner. Then a second learner joins below the first, and two more below the second. The router stays open, and needs no
settings to find them. The table shows the reads of each process, and on Linux its CPU time.
"""

from __future__ import annotations

import math
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import trio
from local_cluster import LocalCluster
from rich.console import Console
from rich.table import Table

from shardraft_router import Reading, Router, Stale, StatusReply, open_router

KEYS = 500
READS = 10_000
IN_FLIGHT = 64
NEWCOMERS = {2: [901], 3: [902, 903]}
"""The ids of the learners that join, by tier."""
JOIN_SECONDS_MAX = 30.0

console = Console()


@attrs.define(slots=True)
class Phase:
    """One round of reads: the number of reads that each process served, and its CPU time during the round."""

    name: str
    seconds: float = 0.0
    served_by: Counter[str] = attrs.field(factory=Counter)
    cpu_seconds: dict[str, float] = attrs.field(factory=dict)

    def cell(self, process: str) -> str:
        """Format the reads and the CPU time of a process. The cell is empty if the process had not joined yet."""
        if (seconds := self.cpu_seconds.get(process)) is None:
            return ""
        return f"{self.served_by[process]:,} / " + ("?" if math.isnan(seconds) else f"{seconds:.2f}")


def cpu_seconds_of(pid: int) -> float:
    """Return the user and system CPU time of a process, or NaN on a system without ``/proc``, such as macOS."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError:
        return math.nan
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def read_many(read: Callable[[bytes], Awaitable[Reading]], phase: Phase, pids: dict[str, int]) -> Phase:
    """Read ``READS`` keys, ``IN_FLIGHT`` at a time, and check each value."""
    before = {name: cpu_seconds_of(pid) for name, pid in pids.items()}
    begun = time.perf_counter()
    numbers = iter(range(READS))

    async def work() -> None:
        for number in numbers:
            key = b"example/%d" % (number % KEYS)
            reading = await read(key)
            assert reading.value == b"value of " + key, f"{reading.served_by} answered {reading.value!r}"
            phase.served_by[reading.served_by] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(work)
    phase.seconds = time.perf_counter() - begun
    phase.cpu_seconds = {name: cpu_seconds_of(pid) - before[name] for name, pid in pids.items()}
    return phase


async def wait_for_learners(router: Router, learners: int) -> None:
    """Wait until ``learners`` learners have applied all committed entries."""
    with trio.fail_after(JOIN_SECONDS_MAX):
        while True:
            replies = [reply for reply in await router.status() if isinstance(reply, StatusReply)]
            committed = {s.shard: s.commit_index for reply in replies for s in reply.shards if s.role == "leader"}
            caught_up = [
                reply
                for reply in replies
                if reply.tier > 0 and {s.shard: s.applied_index for s in reply.shards} == committed
            ]
            if len(caught_up) == learners:
                return
            await trio.sleep(0.05)


def free_port() -> int:
    """Return a loopback port that is currently unused."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def start_learner(directory: Path, learner_id: int, parent: str, stack: ExitStack) -> tuple[str, int]:
    """Start a learner below ``parent`` that runs until ``stack`` closes. Returns its endpoint and its process id."""
    endpoint = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-P", "-m", "shardraft", "learner", "--id", str(learner_id), "--listen", endpoint]
    command += ["--parent", parent, "--data-dir", str(directory / f"newcomer-{learner_id}"), "--log-level", "error"]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
    stack.callback(process.terminate)
    return endpoint, process.pid


async def read_from_tree(router: Router, learners: set[str], pids: dict[str, int]) -> Phase:
    """Wait until each of ``learners`` has answered a read, and then measure one round of stale reads."""
    await wait_for_learners(router, len(learners))
    unused = set(learners)
    with trio.fail_after(JOIN_SECONDS_MAX):
        while unused:
            unused.discard((await router.read(b"example/0", Stale())).served_by)
    name = "1 learner" if len(learners) == 1 else f"{len(learners)} learners"
    return await read_many(lambda key: router.read(key, Stale()), Phase(name), pids)


def show(phases: list[Phase], tiers: dict[str, int]) -> None:
    """Print a table of the reads served and the CPU time used by each process."""
    table = Table(
        title=f"reads / CPU seconds, for {READS:,} reads, {IN_FLIGHT} at a time", box=None, padding=(0, 0, 0, 1)
    )
    for column in ("process", "tier", *(phase.name for phase in phases)):
        table.add_column(column, justify="right")
    for name, tier in tiers.items():
        table.add_row(name, str(tier), *(phase.cell(name) for phase in phases))
    console.print(table)


async def run(directory: Path) -> int:
    """Run the example on a new cluster in ``directory``, and return the exit code."""
    cluster = LocalCluster(directory, "--hosts", "3", "--shards", "8", "--learners", "1")
    try:
        await demonstrate(directory, await cluster.ready())
    finally:
        code = cluster.stop()
    return code


async def demonstrate(directory: Path, layout: dict[str, Any]) -> None:
    """Write the keys, read them from the leaders and from a growing tree, and print the results."""
    processes = [{**host, "tier": 0} for host in layout["hosts"]] + layout["learners"]
    pids = {process["endpoint"]: process["pid"] for process in processes}
    tiers = {process["endpoint"]: process["tier"] for process in processes}
    parent = layout["learners"][0]["endpoint"]
    learners = {parent}
    async with open_router([host["endpoint"] for host in layout["hosts"]]) as router:
        await router.put_many({b"example/%d" % n: b"value of example/%d" % n for n in range(KEYS)})
        phases = [await read_many(router.read, Phase("leaders"), pids), await read_from_tree(router, learners, pids)]
        with ExitStack() as stack:
            for tier, ids in NEWCOMERS.items():
                started = dict(start_learner(directory, learner_id, parent, stack) for learner_id in ids)
                pids |= started
                tiers |= dict.fromkeys(started, tier)
                learners |= set(started)
                phases.append(await read_from_tree(router, learners, pids))
                parent = next(iter(started))
    show(phases, tiers)
    for phase in phases[1:]:
        console.print(f"with {phase.name}, the busiest process answered {max(phase.served_by.values()) / READS:.0%}")


def main() -> int:
    """Run the example in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="shardraft-example-") as directory:
        return trio.run(run, Path(directory))


if __name__ == "__main__":
    sys.exit(main())
