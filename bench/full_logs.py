"""``python -m bench.full_logs``: the time that a host takes to start with full logs.

Real puts would take many minutes to fill the logs. So the benchmark makes one put in each shard, stops the host, and
appends copies of those entries. The shards apply them as retries. An unmeasured start applies and flushes them, so the
measured starts find what a graceful stop leaves behind.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from bench.harness.saved import Figure
from shardraft.config import Limits
from shardraft.host.ports import RecoveredShard
from shardraft.host.turn import LogBatch
from shardraft.local.layout import free_ports
from shardraft.raft.entry import Entry, EntryKind, decode_entry, encode_entry
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.log.segment import write_all
from shardraft.storage.store import DiskStore, open_store
from shardraft_router.blocking import Router, open_router

SHARDS: Final = 8
VALUE: Final = bytes(100)
KEYS: Final = [b"key/%d" % number for number in range(100)]
"""Enough keys for each shard to have one."""
TIMEOUT_SECONDS: Final = 60
FULL_SHARE: Final = 0.99
"""The share of the limits up to which the logs are filled. At a limit the host would compact them."""


@contextmanager
def running_host(directory: Path) -> Iterator[Router]:
    """Start the host of ``directory``, wait until all its shards answer, and stop it gracefully afterwards."""
    endpoint = (directory / "endpoint").read_text()
    options = ["--id=1", f"--listen={endpoint}", f"--peer=1={endpoint}", f"--shards={SHARDS}"]
    command = [sys.executable, "-m", "shardraft", "host", *options, f"--data-dir={directory / 'host'}"]
    with (directory / "host.log").open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as host:
        try:
            with open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS) as router:
                router.get_many(KEYS)
                yield router
        finally:
            host.terminate()


def time_start(directory: Path) -> tuple[float, float]:
    """Return the seconds until the host answers, and the CPU seconds of its whole process."""
    before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    with running_host(directory):
        seconds = time.monotonic() - began
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return seconds, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def find_put(store: DiskStore, shard: RecoveredShard) -> tuple[Entry, Entry]:
    """Return the latest put in the log of ``shard``, and the log's last entry."""
    first = shard.log.first_index
    stored = store.read_entries(shard.shard, first, first + len(shard.log.terms), sys.maxsize)
    entries = [decode_entry(encoded, shard.shard) for encoded in stored]
    return [entry for entry in entries if entry.kind == EntryKind.BATCH and VALUE in entry.payload][-1], entries[-1]


def fill_logs(directory: Path, block_entries: int, entries_max: int) -> tuple[int, int]:
    """Append ``block_entries`` entries per block, up to the default limits. Returns their number and total size."""
    limits, count, total_bytes = Limits(), 0, 0
    with closing(open_store(directory / "host", cluster_id=None, host=None, is_offline=True)) as store:
        for shard in store.recover().shards:
            put, last = find_put(store, shard)
            payload, state = put.payload, shard.hard_state
            fitting = min(limits.log_bytes_max // len(put.encoded), limits.host_log_entries_max // SHARDS)
            wanted = min(int(FULL_SHARE * fitting), entries_max // SHARDS)
            for first in range(last.index + 1, last.index + 1 + wanted, block_entries):
                indexes = range(first, first + block_entries)
                entries = [encode_entry(shard.shard, at, last.term, put.kind, last.time_us, payload) for at in indexes]
                hard_state = HardState(state.current_term, state.voted_for, first - 1)
                append_unsynced(store, LogBatch((LogWrite(shard.shard, 0, None, tuple(entries), hard_state),)))
                count += block_entries
                total_bytes += block_entries * len(put.encoded)
    os.sync()
    return count, total_bytes


def append_unsynced(store: DiskStore, batch: LogBatch) -> None:
    """Write ``batch`` as one block. Millions of syncs would take too long, so most blocks get none."""
    placed = store.begin_commit([batch])
    if placed is None:
        store.commit_log([batch])
        return
    descriptor = os.open(placed.segment.path, os.O_WRONLY)
    try:
        write_all(descriptor, placed.parts, placed.at)
    finally:
        os.close(descriptor)
    store.end_commit(placed)


def measure(directory: Path, block_entries: int, entries_max: int, rounds: int) -> None:
    (directory / "endpoint").write_text(f"127.0.0.1:{next(free_ports(()))}")
    with running_host(directory) as router:
        for key in KEYS:
            router.put(key, VALUE)
    empty_seconds, empty_cpu_seconds = time_start(directory)
    count, total_bytes = fill_logs(directory, block_entries, entries_max)
    time_start(directory)
    starts = [time_start(directory) for _ in range(rounds)]
    duration = Figure.of([seconds for seconds, _ in starts], ".1f", "s")
    cost = Figure.of([1e6 * (cpu_seconds - empty_cpu_seconds) / count for _, cpu_seconds in starts], ".1f", "µs")
    print(f"{count:,} entries, {block_entries} per sync, {total_bytes >> 20} MiB:")
    print(f"  a start takes {duration}, or {empty_seconds:.1f} s with empty logs; {cost} of CPU per entry", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=sys.maxsize, help="stop filling the logs at this many entries")
    parser.add_argument("--block-entries", type=int, nargs="+", default=[1, 16], help="entries per sync, for each row")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for block_entries in options.block_entries:
        with tempfile.TemporaryDirectory() as directory:
            measure(Path(directory), block_entries, options.entries, options.rounds)


if __name__ == "__main__":
    main()
