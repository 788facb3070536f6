"""Capacity and throughput as hosts join a cluster of three, and what the moves cost meanwhile.

    python examples/scaling.py [--hosts 5] [--megabytes 150] [--seconds 4]

It brings its own cluster, fills it, and then starts one host after the other with ``shardraft host --join`` while a
client puts as fast as it can. Everything else is the planner's doing.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import trio

from shardraft.local.layout import LOOPBACK, free_ports
from shardraft.placement.planner import plan
from shardraft.placement.state import ClusterState, state_of
from shardraft_router import Router, open_router

SHARDS = 20
WRITERS = 128
VALUE = bytes(1000)
MOVE_SECONDS_MAX = 600
CONFIG = "[limits]\nlog_bytes_max = 2000000\n[planner]\nsettle_ms = 500\nfree_bytes_min = 1000000000\n"
"""Logs are short, so that shards move as full copies, as large ones do."""


class Hosts:
    """Host processes on loopback, which end with ``stack``, or with this program."""

    def __init__(self, directory: Path, count: int, stack: ExitStack) -> None:
        ports = free_ports(())
        self.endpoints = [f"{LOOPBACK}:{next(ports)}" for _ in range(count)]
        self._directory = directory
        self._stack = stack
        (directory / "config.toml").write_text(CONFIG)

    def start(self, host: int) -> None:
        command = [
            sys.executable,
            "-P",
            "-m",
            "shardraft",
            "host",
            f"--id={host}",
            f"--listen={self.endpoints[host - 1]}",
        ]
        command += [f"--data-dir={self._directory / str(host)}", f"--config={self._directory / 'config.toml'}"]
        if host <= 3:
            command += [f"--shards={SHARDS}", *(f"--peer={peer}={self.endpoints[peer - 1]}" for peer in (1, 2, 3))]
        else:
            command += [f"--join={self.endpoints[0]}"]
        process = subprocess.Popen([*command, "--log-level=error", "--exit-with-parent"], stdin=subprocess.PIPE)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)


class Load:
    """Small puts to a fixed set of keys, so that the data stays as large as it is."""

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        self.puts, self.longest, self.began = 0, 0.0, time.monotonic()

    @property
    def rate(self) -> float:
        return self.puts / (time.monotonic() - self.began)

    async def write(self, router: Router, writer: int) -> None:
        while True:
            began = time.monotonic()
            await router.put(b"load/%d/%d" % (writer, self.puts % 64), VALUE[:100])
            self.longest = max(self.longest, time.monotonic() - began)
            self.puts += 1


async def fill(router: Router, megabytes: int) -> None:
    for part in range(megabytes):
        await router.put_many({b"data/%d/%d" % (part, number): VALUE for number in range(1000)})
    for host in (1, 2, 3):
        await router.admin.snapshot(1, host)  # So that no flush of all this falls into the first measurement.


async def spread(router: Router, count: int, load: Load) -> ClusterState:
    """Wait until ``count`` hosts hold replicas and the planner is silent. ``load`` counts from the first move on."""
    with trio.move_on_after(MOVE_SECONDS_MAX):
        while True:
            state = state_of(await router.admin.survey())
            if len({host for shard in state.shards for host in shard.hosts}) < count:
                load.begin()
            elif not plan(state) and not any(shard.heir for shard in state.shards):
                return state
            await trio.sleep(0.5)
    raise SystemExit(f"error: the shards did not spread: {[step.reason for step in plan(state)]}")


async def grow(hosts: Hosts, megabytes: int, seconds: float) -> None:
    async with open_router(hosts.endpoints[:3], timeout_seconds=60) as router, trio.open_nursery() as nursery:
        await fill(router, megabytes)
        load, before = Load(), 0.0
        for writer in range(WRITERS):
            nursery.start_soon(load.write, router, writer)
        print("hosts  replicas  leaders  MB a host  capacity   puts/s  | moving: seconds   puts/s  share  slowest put")
        for count in range(3, len(hosts.endpoints) + 1):
            if count > 3:
                hosts.start(count)
            state = await spread(router, count, load)
            took, moving, slowest = time.monotonic() - load.began, load.rate, load.longest
            load.begin()
            await trio.sleep(seconds)
            holds = max(Counter(host for shard in state.shards for host in shard.voters).values())
            leads = max(Counter(shard.leader for shard in state.shards).values())
            line = f"{count:5}{holds:10}{leads:9}{megabytes * holds / SHARDS:11.0f}{SHARDS / holds:9.2f}x"
            line += f"{load.rate:9,.0f}"
            if count > 3:
                line += f"  |{took:16.1f}{moving:9,.0f}{2 * moving / (before + load.rate):7.0%}{slowest * 1e3:10.0f} ms"
            print(line, flush=True)
            before = load.rate
        nursery.cancel_scope.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description="Capacity and throughput as hosts join a cluster of three.")
    parser.add_argument("--hosts", type=int, default=5, choices=range(4, 11), help="grow to so many (default: 5)")
    parser.add_argument("--megabytes", type=int, default=150, help="of data (default: 150)")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each measurement (default: 4)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shardraft-scaling-") as directory, ExitStack() as stack:
        hosts = Hosts(Path(directory), arguments.hosts, stack)
        for host in (1, 2, 3):
            hosts.start(host)
        trio.run(grow, hosts, arguments.megabytes, arguments.seconds)
    print(
        "\nReplicas, leaders and MB are those of the fullest host; capacity is how much more fits until it is full."
        "\nShare compares the puts while shards move with the mean of those before and after."
        f"\nAll hosts and the client share {os.cpu_count()} cores and one disk here. That shows that each host holds"
        "\nand leads less, and what moves cost. It cannot show more puts: those take cores and a disk for every host,"
        "\nand several clients. On two cores, more processes make puts slower."
    )


if __name__ == "__main__":
    try:
        main()
    except* KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
