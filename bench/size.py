"""The cost of each operation by the number of keys, cached and not: ``python -m bench.size [--keys 1000000,10000000]``.

One host has eight shards. A row has the CPU time and the disk reads of all processes involved, including the client.
With ``--directory`` the data is kept, so that single ``--steps`` can be repeated. Needs Linux, and 1.5 GiB of disk
space per million keys. The final table omits each round whose disk reads contradict its label, as when a virtual
machine reclaims idle page cache.

The steps ``used`` and ``queue`` (``used_store``) each start an empty host for each ``--partitioning``, and ignore
``--keys``. They run only if ``--steps`` names them. So does ``story``, which starts a cluster for each of
``--megabytes``, needs 15 times that much disk space, and keeps only its logs in ``--directory``.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import shardraft
from bench.harness.machine import describe_machine
from bench.harness.process import cpu_seconds, own_seconds, read_bytes
from bench.harness.saved import Cell, Figure, Rows, save_table
from bench.story.steps import run_stories
from bench.used_store import compare_with_fresh, run_queues
from shardraft.local.layout import free_ports
from shardraft_router import ShardraftError
from shardraft_router.blocking import open_router

SHARDS = 8
VALUE = bytes(range(230))
BATCH_KEYS = 10_000
GETS = 2_000
SCANNED_KEYS = 20_000
STEADY_KEYS, STEADY_PAUSE_SECONDS = 100, 0.1
WAIT_SECONDS_MAX = 3600
STEPS = ("load", "restart", "get", "scan", "backup", "restore", "learner", "voter")
USED_STEPS = ("used", "queue")
LABELS = {
    "get": f"{GETS:,} single gets",
    "scan": f"scan of {SCANNED_KEYS:,} keys",
    "learner": "new learner",
    "voter": "new voter",
}
CACHED_READ_BYTES_MAX = len(VALUE) // 2
"""A step counts as cached if it reads at most this many bytes per key from the disk, and otherwise as uncached."""
UNCACHED_GET_BYTES_MIN = 2_048
"""An uncached get reads at least a page. With less than half a page per get, most gets were cached."""


class Cost(NamedTuple):
    """One round of one step, per key."""

    name: str
    keys: int
    cpu_us: float
    read_bytes: float
    is_valid: bool


def key_of(number: int) -> bytes:
    """Return a key of 20 bytes. The order of the keys is unrelated to the order in which they are loaded."""
    return b"key/%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def set_cached(path: Path, *, is_cached: bool) -> None:
    with path.open("rb", buffering=0) as file:
        if is_cached:
            while file.read(1 << 20):
                pass
        else:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cache_warning(name: str, read_bytes_per_key: float) -> str:
    """Return a remark if the disk reads of a step contradict the state of the page cache in its name."""
    bound = UNCACHED_GET_BYTES_MIN - 1 if name == "get, uncached" else CACHED_READ_BYTES_MAX
    found = "cached" if read_bytes_per_key <= bound else "uncached"
    return "" if name.partition(", ")[2] in ("", found) else f"INVALID: too much of the data was {found}"


def summary(costs: list[Cost]) -> tuple[list[str], Rows]:
    """Return the header and the rows of a table with the valid rounds of each step and size."""
    sizes = sorted({cost.keys for cost in costs})
    rows: list[list[Cell]] = []
    for name in dict.fromkeys(cost.name for cost in costs):
        cells = [[cost for cost in costs if (cost.name, cost.keys) == (name, size) and cost.is_valid] for size in sizes]
        cpu: list[Cell] = [Figure.of((cost.cpu_us for cost in cell), ".1f") if cell else "omitted" for cell in cells]
        read: list[Cell] = [
            Figure.of((cost.read_bytes for cost in cell), ",.0f") if cell else "omitted" for cell in cells
        ]
        step, comma, cache = name.partition(",")
        rows.append([LABELS.get(step, step) + comma + cache, *cpu, *read])
    return ["operation", *(f"{what}, {size:,} keys" for what in ("µs of CPU", "bytes read") for size in sizes)], rows


def command(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "shardraft", *map(str, arguments)], check=True, stdout=sys.stderr)


class Site:
    """The host of one size, its files, and the processes that copy its data."""

    def __init__(self, directory: Path, keys: int, cleanup: ExitStack, partitioning: str = "hash") -> None:
        self.directory, self.keys, self.partitioning = directory, keys, partitioning
        self.state_file, self.backup_file = directory / "1/state/data.mdb", directory / "backup"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.endpoints = (f"127.0.0.1:{port}" for port in free_ports(()))
        self.endpoint = next(self.endpoints)
        self.random = random.Random(1)
        self.remark = ""
        self.costs: list[Cost] = []
        cleanup.callback(self.stop_all)
        self.router = cleanup.enter_context(open_router(self.endpoint, timeout_seconds=60))
        self.start_host()
        self.router.admin.switch_planner(on=False)
        self.router.admin.reshape(on=False)  # Otherwise the host splits its large shards.

    def start(self, kind: str, host: int, *options: str) -> None:
        arguments = [kind, f"--id={host}", f"--data-dir={self.directory / str(host)}", *options]
        with (self.directory / f"{host}.log").open("ab") as log:
            program = [sys.executable, "-m", "bench.evicting_host", *arguments]
            self.processes[host] = subprocess.Popen(program, stdout=subprocess.PIPE, stderr=log)

    def start_host(self) -> None:
        layout = f"--shards={SHARDS}", f"--partitioning={self.partitioning}"
        self.start("host", 1, f"--listen={self.endpoint}", f"--peer=1={self.endpoint}", *layout)
        self.wait_until(
            lambda: self.router.get_many([key_of(number) for number in range(100)], timeout_seconds=2) is not None
        )

    def stop(self, host: int) -> None:
        with self.processes.pop(host) as process:
            process.terminate()

    def stop_all(self) -> None:
        for host in list(self.processes):
            self.stop(host)

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while time.monotonic() < deadline:
            for host, process in self.processes.items():
                if process.poll() is not None:
                    raise SystemExit(f"process {host} has exited:\n{(self.directory / f'{host}.log').read_text()}")
            with suppress(ShardraftError):
                if condition():
                    return
            time.sleep(0.5)
        raise SystemExit(f"the step did not finish within {WAIT_SECONDS_MAX} s")

    def applied_indexes(self, host: int) -> dict[int, int]:
        replies = [reply for reply in self.router.admin.view().processes if reply.host == host]
        return {shard.shard: shard.applied_index for reply in replies for shard in reply.shards}

    def set_state_cached(self, *, is_cached: bool) -> None:
        host = self.processes[1]
        if not is_cached and host.stdout is not None:
            host.send_signal(signal.SIGUSR1)
            host.stdout.readline()
        set_cached(self.state_file, is_cached=is_cached)

    def usage(self) -> tuple[float, float, float]:
        """Return the time, and the CPU time and bytes read so far. This process's figures include exited children."""
        pids = [process.pid for process in self.processes.values()]
        return time.monotonic(), own_seconds() + sum(map(cpu_seconds, pids)), sum(map(read_bytes, [os.getpid(), *pids]))

    @contextmanager
    def measuring(self, name: str, keys: int) -> Iterator[None]:
        before, self.remark = self.usage(), ""
        yield
        seconds, cpu, read = (now - then for now, then in zip(self.usage(), before, strict=True))
        totals = f"{seconds:9.1f}{cpu:9.1f}{read / 2**20:10,.0f}"
        per_key = f"{cpu / keys * 1e6:12.1f}{read / keys:12,.0f}"
        # A backup always reads its own file back from the disk.
        source_bytes = read - (self.backup_file.stat().st_size if name.startswith("backup") else 0)
        warning = cache_warning(name, source_bytes / keys)
        self.costs.append(Cost(name, self.keys, cpu / keys * 1e6, read / keys, not warning))
        remarks = "; ".join(filter(None, (warning, self.remark)))
        print(f"{self.keys:11,}  {name:18}{totals}{per_key}  {remarks}", flush=True)

    @contextmanager
    def steady_writes(self) -> Iterator[None]:
        is_over = threading.Event()

        def write() -> str:
            took, first = [], time.monotonic()
            while True:
                began = time.monotonic()
                self.router.put_many(dict.fromkeys(self.random_keys(STEADY_KEYS), VALUE))
                took.append(time.monotonic() - began)
                if is_over.wait(STEADY_PAUSE_SECONDS - took[-1]):
                    return (
                        f"{len(took) * STEADY_KEYS / (time.monotonic() - first):.0f} puts/s, slowest {max(took):.2f} s"
                    )

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                is_over.set()
        self.remark = writer.result()

    def random_keys(self, count: int) -> list[bytes]:
        return [key_of(self.random.randrange(self.keys)) for _ in range(count)]

    @contextmanager
    def new_process(self, kind: str, option: str) -> Iterator[int]:
        host = 1 + max(int(log.stem) for log in self.directory.glob("*.log"))  # An id must never be used twice.
        self.start(kind, host, f"--listen={next(self.endpoints)}", f"{option}={self.endpoint}")
        try:
            yield host
        finally:
            if kind == "host":
                self.router.admin.remove_host(host)
            self.stop(host)
            shutil.rmtree(self.directory / str(host))

    # The steps

    def load(self, name: str) -> None:
        with self.measuring(name, self.keys):
            for first in range(0, self.keys, BATCH_KEYS):
                self.router.put_many(
                    dict.fromkeys(map(key_of, range(first, min(self.keys, first + BATCH_KEYS))), VALUE)
                )
                if first % 1_000_000 == 0:
                    print(f"loading: {first:,} of {self.keys:,} keys", file=sys.stderr)
            # Without the log, new replicas need snapshots at every size.
            for shard in range(1, SHARDS + 1):
                self.router.admin.compact(shard, 1)
            self.remark = f"state file {self.state_file.stat().st_size >> 20:,} MiB"

    def restart(self, name: str) -> None:
        self.stop(1)
        with self.measuring(name, self.keys):
            self.start_host()

    def get(self, name: str) -> None:
        with self.measuring(name, GETS):
            assert all(self.router.get(key) == VALUE for key in self.random_keys(GETS)), "a value is wrong"

    def scan(self, name: str) -> None:
        with self.measuring(name, count := min(SCANNED_KEYS, self.keys)):
            assert len(list(self.router.scan(limit=count))) == count, "keys are missing"

    def backup(self, name: str) -> None:
        self.backup_file.unlink(missing_ok=True)
        with self.measuring(name, self.keys):
            command("backup", self.backup_file, "--endpoint", self.endpoint)

    def restore(self, name: str) -> None:
        with tempfile.TemporaryDirectory(dir=self.directory) as target, self.measuring(name, self.keys):
            command("restore", self.backup_file, "--id", 1, "--data-dir", target)

    def learner(self, name: str) -> None:
        def has_reached(wanted: dict[int, int]) -> Callable[[], bool]:
            return lambda: sum(index >= wanted[shard] for shard, index in self.applied_indexes(host).items()) == SHARDS

        with self.new_process("learner", "--parent") as host, self.measuring(name, self.keys), self.steady_writes():
            for _ in ("the snapshots", "the writes since"):
                self.wait_until(has_reached(self.applied_indexes(1)))

    def voter(self, name: str) -> None:
        with self.new_process("host", "--join") as host, self.measuring(name, self.keys), self.steady_writes():
            self.wait_until(lambda: "started" in (self.directory / f"{host}.log").read_text())
            command("member", "add", "--host", host, "--within", WAIT_SECONDS_MAX, "--endpoint", self.endpoint)


def run_step(site: Site, step: str, caches: list[str]) -> None:
    if step in ("load", "restart"):  # A load begins without data, and a start evicts its own files.
        getattr(site, step)("restart, uncached" if step == "restart" else step)
        return
    if step == "restore" and not site.backup_file.exists():
        command("backup", site.backup_file, "--endpoint", site.endpoint)
    for cache in caches:
        if step == "restore":
            set_cached(site.backup_file, is_cached=cache == "cached")
        else:
            site.set_state_cached(is_cached=cache == "cached")
        getattr(site, step)(f"{step}, {cache}")


def run_used_step(step: str, partitioning: str, minutes: int, parent: Path | None) -> Rows:
    """Run the step on a new host. Returns its rows for the table of used stores."""
    if parent is not None:
        parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as directory, ExitStack() as cleanup:
        print(f"\n{step}, {partitioning} partitioning; {describe_machine(Path(directory))}", flush=True)
        site = Site(Path(directory), 0, cleanup, partitioning)
        if step == "used":
            return [[partitioning, compare_with_fresh(site.router, site.processes[1].pid)]]
        (fresh := Path(directory, "fresh")).mkdir()
        run_queues(site.router, Site(fresh, 0, cleanup, partitioning).router, minutes)
        return []


def main() -> None:
    parser = argparse.ArgumentParser(description="The cost of each operation by the number of keys, cached and not.")
    parser.add_argument("--keys", default="1000000,10000000", help="sizes to measure (default: %(default)s)")
    parser.add_argument(
        "--steps",
        nargs="+",
        choices=(*STEPS, *USED_STEPS, "story"),
        default=[*STEPS],
        help="default: all but used, queue and story; load runs if needed",
    )
    parser.add_argument(
        "--partitioning", nargs="+", choices=("hash", "range"), default=["hash", "range"], help="for used and queue"
    )
    parser.add_argument("--megabytes", default="2000", help="sizes of the story, from 20 (default: %(default)s)")
    parser.add_argument("--minutes", type=int, default=10, help="how long the queues run (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=1, help="how often to measure each size (default: %(default)s)")
    parser.add_argument("--cache", nargs="+", choices=("uncached", "cached"), default=["uncached", "cached"])
    parser.add_argument("--directory", type=Path, help="keep the data and the logs here (default: delete them)")
    arguments = parser.parse_args()
    print(f"shardraft {shardraft.__version__}, {shardraft.build()}")
    costs: list[Cost] = []
    for keys in map(int, arguments.keys.split(",") * arguments.rounds) if set(arguments.steps) & set(STEPS) else ():
        with ExitStack() as cleanup:
            directory = Path(arguments.directory or cleanup.enter_context(tempfile.TemporaryDirectory()), str(keys))
            if "load" in arguments.steps:
                shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True, exist_ok=True)
            print(describe_machine(directory))
            print("       keys  step                 wall s    CPU s  MiB read  CPU us/key  read B/key", flush=True)
            site = Site(directory, keys, cleanup)
            for step in STEPS:
                if step in arguments.steps or (step == "load" and site.router.get(key_of(keys - 1)) is None):
                    run_step(site, step, arguments.cache)
            costs += site.costs
    save_table("size", *summary(costs))
    for step in USED_STEPS:
        rows: list[Sequence[Cell]] = []
        for partitioning in arguments.partitioning if step in arguments.steps else ():
            rows += run_used_step(step, partitioning, arguments.minutes, arguments.directory)
        save_table("used-store", ["partitioning", "the worst call, against a fresh store"], rows)
    if "story" in arguments.steps:
        run_stories([int(size) for size in arguments.megabytes.split(",")], arguments.directory)


if __name__ == "__main__":
    main()
