"""The lag and the costs of an archive: ``python -m bench.archive [--seconds 10] [--changes 1000000] [--writers 64]``.

Three hosts take 1,000 single puts a second, alternately with and without an archiver. Then ``history`` and ``revert``
read an archive of many changes.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import trio

import shardraft
from bench.harness.process import cpu_seconds
from shardraft.archiving.files import first_of, last_of, open_segment, segment_paths
from shardraft.archiving.timeline import Timeline, complete_us
from shardraft.cli.times import format_time
from shardraft.testing import BlockingCluster, cluster
from shardraft_router import blocking, open_router

COMMAND = (sys.executable, "-m", "shardraft")
PUTS_PER_SECOND = 1_000
KEYS, REVERTED_KEYS, PAIRS = 100_000, 5_000, 3


def item(number: int) -> tuple[bytes, bytes]:
    return b"key/%d" % (number % KEYS), b"%0100d" % number


async def put_steadily(endpoint: str, seconds: float) -> None:
    async with open_router(endpoint, timeout_seconds=60) as router, trio.open_nursery() as nursery:
        began = trio.current_time()
        for number in range(int(seconds * PUTS_PER_SECOND)):
            await trio.sleep_until(began + number / PUTS_PER_SECOND)
            nursery.start_soon(router.put, *item(number))


async def put_quickly(endpoint: str, changes: int, writers: int) -> None:
    numbers = iter(range(changes))

    async def write() -> None:
        for number in numbers:
            await router.put(*item(number))

    async with open_router(endpoint, timeout_seconds=60) as router, trio.open_nursery() as nursery:
        for _ in range(writers):
            nursery.start_soon(write)


def await_present(folder: Path, endpoint: str) -> int:
    """Wait until the archive can restore the time of this call, and return its latest time."""
    now_us = time.time_ns() // 1000
    with blocking.open_router(endpoint, timeout_seconds=60) as router:
        router.delete(b"absent")  # An idle archive advances only once a minute.
    for _ in range(600):
        if folder.exists() and (periods := Timeline(folder).periods) and periods[-1][1] >= now_us:
            return periods[-1][1]
        time.sleep(0.2)
    raise TimeoutError("the archiver does not catch up")


@contextmanager
def archiving(hosts: BlockingCluster, folder: Path) -> Iterator[int]:
    with subprocess.Popen([*COMMAND, "archive", folder, "--endpoint", hosts.endpoint], stdout=subprocess.PIPE) as child:
        try:
            await_present(folder, hosts.endpoint)
            yield child.pid
            await_present(folder, hosts.endpoint)
        finally:
            child.terminate()


def cpu_under_load(endpoint: str, pids: list[int], seconds: float) -> list[float]:
    before = [cpu_seconds(pid) for pid in pids]
    trio.run(put_steadily, endpoint, seconds)
    return [cpu_seconds(pid) - used for pid, used in zip(pids, before, strict=True)]


def lags_in(folder: Path) -> Iterator[float]:
    """Yield the age of the archive's end just before each segment was stored. A merged segment does not show it."""
    paths = [path for path in segment_paths(folder) if first_of(path) == last_of(path)]
    for previous, path in pairwise(paths):
        yield path.stat().st_ctime - complete_us(open_segment(previous)) / 1e6


def measure_copying(hosts: BlockingCluster, scratch: Path, seconds: float) -> None:
    pids, shares, extras = list(hosts.pids.values()), [], []
    lags: list[float] = []
    trio.run(put_steadily, hosts.endpoint, 1)
    for pair in range(PAIRS):
        alone = cpu_under_load(hosts.endpoint, pids, seconds)
        with archiving(hosts, scratch / str(pair)) as pid:
            archiver, *beside = cpu_under_load(hosts.endpoint, [pid, *pids], seconds)
        shares.append(archiver / statistics.mean(alone))
        extras.append(sum(beside) / sum(alone) - 1)
        lags += lags_in(scratch / str(pair))
    print(f"writes not yet archived: median {statistics.median(lags):.2f} s, at most {max(lags):.2f} s (goal: 3 s)")
    print(f"the archiver's CPU time against one host's: {', '.join(f'{each:.1%}' for each in shares)} (goal: 20%)")
    print(f"the hosts' extra CPU time: {', '.join(f'{each:+.1%}' for each in extras)} (goal: 5%)", flush=True)


def measure_replay(hosts: BlockingCluster, folder: Path, changes: int, writers: int) -> None:
    lost = {b"lost/%d" % number: bytes(100) for number in range(REVERTED_KEYS)}
    with blocking.open_router(hosts.endpoint, timeout_seconds=60) as router:
        with archiving(hosts, folder):
            router.put_many(lost)
            trio.run(put_quickly, hosts.endpoint, changes, writers)
            at = format_time(await_present(folder, hosts.endpoint))
            router.delete_prefix(b"lost/")
        (chain,) = Timeline(folder).chains
        entries = sum(chain.indexes.values()) - sum(chain.base.indexes.values())
        revert = ["revert", "--prefix", "lost/", "--at", at, "--yes", "--endpoint", hosts.endpoint]
        for arguments in (["history", "key/7"], revert):
            began = time.monotonic()
            subprocess.run([*COMMAND, *arguments, "--from", folder], check=True, stdout=subprocess.DEVNULL)
            took = time.monotonic() - began
            print(f"{arguments[0]} after {changes:,} changes in {entries:,} entries: {took:.1f} s (goal: 30 s)")
        assert router.get_many(lost) == lost


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="the length of each run of steady puts")
    parser.add_argument("--changes", type=int, default=1_000_000)
    parser.add_argument("--writers", type=int, default=64, help="concurrent puts; fewer make more entries to replay")
    options = parser.parse_args()
    print(f"shardraft {shardraft.__version__}, {shardraft.build()}")
    with cluster(shards=4) as hosts, tempfile.TemporaryDirectory() as scratch:
        measure_copying(hosts, Path(scratch), options.seconds)
        measure_replay(hosts, Path(scratch, "replayed"), options.changes, options.writers)


if __name__ == "__main__":
    main()
