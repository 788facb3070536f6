"""Grows one shard on three hosts to 16 or more on five, and shows the capacity, the throughput and the cost of growth.

    python examples/scaling.py [--hosts 5] [--mebibytes 150] [--seconds 4] [--plot growth.png]

The example starts its own cluster and fills it, so that the shard is split repeatedly. Then it adds one host at a time
with ``shardraft host --join``. Meanwhile a client puts as fast as it can. The planner does everything else. The growth
is plotted in the terminal, and with ``--plot`` also in an image file, which needs matplotlib.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import trio

from shardraft_router import Router, open_router

ClusterView: TypeAlias = Any
"""The result of ``router.admin.view()``."""

SHARDRAFT = (sys.executable, "-P", "-m", "shardraft")
SHARDS_MIN = 16
WRITERS = 128
VALUE = bytes(1000)
MOVE_SECONDS_MAX = 600
SAMPLE_SECONDS = 0.5
PLOT_COLUMNS, PLOT_ROWS = 72, 4
CONFIG = """
[limits]
log_bytes_max = 2000000
[planner]
split_bytes = {split_bytes}
split_cooldown_ms = 1000
idle_poll_ms = 1000
settle_ms = 500
free_bytes_min = 1000000000
"""
"""Small shards and short waits, so that a day's growth takes a minute. Short logs make shards move as snapshots."""


def free_endpoints(count: int) -> list[str]:
    """Return unused addresses on loopback, below the ports that the system assigns to outgoing connections."""
    endpoints: set[str] = set()
    while len(endpoints) < count:
        port = random.randrange(10_000, 20_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            endpoints.add(f"127.0.0.1:{port}")
    return sorted(endpoints)


class Hosts:
    """Host processes on loopback, which are killed when ``stack`` is closed or this program exits."""

    def __init__(self, directory: Path, count: int, split_bytes: int, stack: ExitStack) -> None:
        self.endpoints = free_endpoints(count)
        self._directory = directory
        self._stack = stack
        (directory / "config.toml").write_text(CONFIG.format(split_bytes=split_bytes))

    def start(self, host: int) -> None:
        command = [*SHARDRAFT, "host", f"--id={host}", f"--listen={self.endpoints[host - 1]}"]
        command += [f"--data-dir={self._directory / str(host)}", f"--config={self._directory / 'config.toml'}"]
        if host <= 3:
            command += ["--shards=1", *(f"--peer={peer}={self.endpoints[peer - 1]}" for peer in (1, 2, 3))]
        else:
            command += [f"--join={self.endpoints[0]}"]
        process = subprocess.Popen([*command, "--log-level=error", "--exit-with-parent"], stdin=subprocess.PIPE)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    async def planned_steps(self) -> list[str]:
        """Return the reason for each step that the planner would take or is waiting for."""
        command = [*SHARDRAFT, "plan", "--json", f"--endpoint={self.endpoints[0]}", "--timeout=60"]
        printed = (await trio.run_process(command, capture_stdout=True)).stdout
        return [step["reason"] for step in json.loads(printed)["steps"]]


class Load:
    """Small puts to a fixed set of keys, so that the load does not increase the data size."""

    def __init__(self) -> None:
        self.all_puts = 0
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
            self.all_puts += 1


class Sample(NamedTuple):
    seconds: float
    shards: int
    hosts: int
    mebibytes: float
    puts_per_second: float


TITLES = ("shards", "hosts with replicas", "MiB on the fullest host", "puts per second")


def fullest_mebibytes(view: ClusterView) -> float:
    return max((sum(shard.size_bytes or 0 for shard in host.shards) for host in view.hosts), default=0) / 2**20


def is_balanced(view: ClusterView) -> bool:
    replicas = [sum(host.host in shard.voters for shard in view.shards) for host in view.hosts]
    leaders = [sum(host.host == shard.leader for shard in view.shards) for host in view.hosts]
    is_at_rest = view.all_led and not any(shard.is_changing for shard in view.shards)
    return is_at_rest and max(replicas) - min(replicas) <= 1 and max(leaders) - min(leaders) <= 1


async def record(router: Router, load: Load, samples: list[Sample]) -> None:
    began = time.monotonic()
    while True:
        puts, since = load.all_puts, time.monotonic()
        await trio.sleep(SAMPLE_SECONDS)
        view, now = await router.admin.view(), time.monotonic()
        hosts = len({host for shard in view.shards for host in shard.voters})
        rate = (load.all_puts - puts) / (now - since)
        samples.append(Sample(now - began, len(view.shards), hosts, fullest_mebibytes(view), rate))


async def fill(router: Router, mebibytes: int) -> None:
    keys_per_mebibyte = 2**20 // len(VALUE)
    for part in range(mebibytes):
        await router.put_many({b"data/%d/%d" % (part, number): VALUE for number in range(keys_per_mebibyte)})


async def spread(router: Router, hosts: Hosts, count: int, load: Load) -> ClusterView:
    """Wait until ``count`` hosts hold replicas and the planner is idle. ``load`` is reset until the first move."""
    with trio.move_on_after(MOVE_SECONDS_MAX):
        while True:
            view = await router.admin.view()
            if len({host for shard in view.shards for host in shard.hosts}) < count:
                load.begin()
            # Starting a command takes CPU time from the puts, so the planner is asked only when it seems to be done.
            elif len(view.shards) >= SHARDS_MIN and is_balanced(view) and not await hosts.planned_steps():
                return await router.admin.view()
            await trio.sleep(0.5)
    raise SystemExit(f"error: the shards did not spread: {await hosts.planned_steps()}")


async def grow(hosts: Hosts, mebibytes: int, seconds: float) -> list[Sample]:
    samples: list[Sample] = []
    async with open_router(hosts.endpoints[:3], timeout_seconds=60) as router, trio.open_nursery() as nursery:
        await router.admin.reshape(on=True)  # Already on in a new cluster; the call only waits for the startup.
        load, before = Load(), 0.0
        nursery.start_soon(record, router, load, samples)
        for writer in range(WRITERS):
            nursery.start_soon(load.write, router, writer)
        await fill(router, mebibytes)
        print("hosts  shards  replicas  leaders  capacity   puts/s  | growing: seconds   puts/s  share  slowest put")
        for count in range(3, len(hosts.endpoints) + 1):
            if count > 3:
                hosts.start(count)
            view = await spread(router, hosts, count, load)
            took, growing, slowest = time.monotonic() - load.began, load.rate, load.longest
            load.begin()
            await trio.sleep(seconds)
            holds = max(Counter(host for shard in view.shards for host in shard.voters).values())
            leads = max(Counter(shard.leader for shard in view.shards).values())
            share = 2 * growing / ((before or load.rate) + load.rate)
            line = f"{count:5}{len(view.shards):8}{holds:10}{leads:9}{len(view.shards) / holds:9.2f}x"
            print(
                f"{line}{load.rate:9,.0f}  |{took:17.1f}{growing:9,.0f}{share:7.0%}{slowest * 1e3:10.0f} ms", flush=True
            )
            before = load.rate
        nursery.cancel_scope.cancel()
    return samples


def print_plot(samples: list[Sample]) -> None:
    end = samples[-1].seconds
    times = [end * (column + 1) / PLOT_COLUMNS for column in range(PLOT_COLUMNS)]
    columns = [min(samples, key=lambda sample: abs(sample.seconds - seconds)) for seconds in times]
    for field, title in enumerate(TITLES, 1):
        top = max(sample[field] for sample in columns) or 1
        print(f"\n{'':9}{title}")
        for row in range(PLOT_ROWS, 0, -1):
            fills = [sample[field] / top * PLOT_ROWS - (row - 1) for sample in columns]
            bars = "".join(" .:#"[min(3, max(0, round(3 * fill)))] for fill in fills)
            print(f"{f'{top:,.0f}' if row == PLOT_ROWS else '':>7} |{bars}")
    print(f"{'':9}0 s{f'{end:.0f} s':>{PLOT_COLUMNS - 3}}")


def save_plot(samples: list[Sample], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 9), layout="constrained")
    for field, axes in enumerate(figure.subplots(len(TITLES), sharex=True), 1):
        axes.step([sample.seconds for sample in samples], [sample[field] for sample in samples])
        axes.set_title(TITLES[field - 1], loc="left")
        axes.set_ylim(bottom=0)
    figure.supxlabel("seconds")
    figure.savefig(path)
    print(f"\nThe picture is in {path}.")


def main() -> None:
    parser = argparse.ArgumentParser(description="One shard on three hosts grows to 16 or more on five.")
    parser.add_argument("--hosts", type=int, default=5, choices=range(4, 11), help="grow to so many (default: 5)")
    parser.add_argument("--mebibytes", "--megabytes", type=int, default=150, help="of data (default: 150)")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each measurement (default: 4)")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also save the plot as a .png, .svg or .pdf file")
    arguments = parser.parse_args()
    if arguments.mebibytes < 1:
        parser.error("--mebibytes must be at least 1")
    if arguments.plot and find_spec("matplotlib") is None:
        parser.error("--plot needs matplotlib: pip install matplotlib")
    # Between the sizes of 16 equal shards and of 8.
    split_bytes = round(1.4 * arguments.mebibytes * 2**20 / SHARDS_MIN)
    with tempfile.TemporaryDirectory(prefix="shardraft-scaling-") as directory, ExitStack() as stack:
        hosts = Hosts(Path(directory), arguments.hosts, split_bytes, stack)
        for host in (1, 2, 3):
            hosts.start(host)
        samples = trio.run(grow, hosts, arguments.mebibytes, arguments.seconds)
    print_plot(samples)
    if arguments.plot:
        save_plot(samples, arguments.plot)
    print(
        "\nReplicas and leaders are those of the fullest host; capacity is how much more fits until it is full."
        "\nThe cluster grows by filling and splitting in the first row, and by moving shards in the others."
        "\nShare compares the puts meanwhile with the mean of those before and after."
        f"\nAll hosts and the client share {os.cpu_count()} cores and one disk here. That shows that each host holds"
        "\nand leads less, and what moves cost. It cannot show more puts: those take cores and a disk for every host,"
        "\nand several clients. On two cores, more processes make puts slower."
    )


if __name__ == "__main__":
    try:
        main()
    except* KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
