"""Loads one host with more data than memory, backs it up, and copies it to a learner: ``python -m bench.large_host``.

Needs root for the memory limit, and six times the data in disk space. The disk bytes are the host's, per byte of data.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from bench.harness.launching import LOOPBACK, Processes, free_ports
from bench.harness.machine import describe_machine
from bench.harness.process import disk_bytes, read_bytes
from bench.story.bystander import Bystander
from bench.story.data import BATCH_BYTES, KEY_BYTES, StoryError
from bench.story.memory import limit_memory
from bench.story.report import HEADER, measure
from bench.story.steps import WAIT_SECONDS_MAX, run_command
from shardraft_router.blocking import open_router

MEMORY_BYTES, VALUE_BYTES, WRITERS, STEP_MEGABYTES = 2 << 30, 1_000, 4, 2_000
HOST, LEARNER = 1, 101
_SHARDRAFT = (sys.executable, "-m", "shardraft")


def pairs_of(batch: int) -> dict[bytes, bytes]:
    random, keys = Random(batch), BATCH_BYTES // (KEY_BYTES + VALUE_BYTES)
    return {b"key/%016x" % random.getrandbits(64): random.randbytes(VALUE_BYTES) for _ in range(keys)}


class LargeHost:
    """The host and a bystander, which run until ``stack`` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.address, self.learner_address = (f"{LOOPBACK}:{port}" for port in free_ports(2))
        self.limits = {member: limit_memory(stack, str(member), MEMORY_BYTES) for member in (HOST, LEARNER)}
        if not all(self.limits.values()):
            raise SystemExit("cannot create a control group for the memory limit: run this as root")
        self.servers = Processes(directory, os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)})
        stack.callback(self.servers.stop)
        self.start("host", HOST, self.address, "--shards=8", f"--peer={HOST}={self.address}")
        self.router = stack.enter_context(open_router(self.address))
        self.bystander = Bystander(stack, self.address)
        self.bystander.take_calls()
        self.servers.check()
        self.has_failed = False

    def start(self, role: str, member: int, address: str, *options: str) -> None:
        identity = f"--id={member}", f"--listen={address}", f"--data-dir={member}"
        self.servers.start(str(member), [*self.limits[member], *_SHARDRAFT, role, *identity, *options])

    def run_step(self, name: str, megabytes: int, action: Callable[[], None]) -> None:
        pid, size = self.servers.pid_of(str(HOST)), megabytes * BATCH_BYTES
        read, written = read_bytes(pid), disk_bytes(pid)
        step, has_finished = measure(name, action, self.servers, self.bystander)
        if not has_finished:
            raise SystemExit("\n  FAILED: ".join([str(step), *step.failures()]))
        costs = f"read {(read_bytes(pid) - read) / size:.1f}, wrote {(disk_bytes(pid) - written) / size:.1f}"
        print(f"{step}; {megabytes / step.seconds:.1f} MB/s; {costs}", *step.failures(), sep="\n  FAILED: ", flush=True)
        self.has_failed |= bool(step.failures())

    def load(self, batches: range) -> None:
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(lambda batch: self.router.put_many(pairs_of(batch)), batches))

    def back_up(self) -> None:
        path = self.servers.directory / "backup"
        run_command(*_SHARDRAFT, "backup", str(path), f"--endpoint={self.address}")
        path.unlink()

    def copy_to_learner(self) -> None:
        def applied_indexes(member: int) -> dict[int, int]:
            replies = [reply for reply in self.router.admin.view().processes if reply.host == member]
            return {shard.shard: shard.applied_index for reply in replies for shard in reply.shards}

        if not (wanted := applied_indexes(HOST)):
            raise StoryError("the host does not report its status")
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        self.start("learner", LEARNER, self.learner_address, f"--parent={self.address}")
        while wanted:
            self.servers.check()
            if time.monotonic() > deadline:
                raise StoryError(f"the learner has not caught up within {WAIT_SECONDS_MAX} s")
            time.sleep(1)
            applied = applied_indexes(LEARNER)
            wanted = {shard: index for shard, index in wanted.items() if applied.get(shard, 0) < index}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.large_host", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=10_000, help="the size of the data (default: %(default)s)")
    megabytes = parser.parse_args().megabytes
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        print(f"{describe_machine(Path(directory))}\n{HEADER}")
        host = LargeHost(stack, Path(directory))
        for first in range(0, megabytes, STEP_MEGABYTES):
            batches = range(first, min(megabytes, first + STEP_MEGABYTES))
            host.run_step(f"to {batches.stop:,} MB", len(batches), partial(host.load, batches))
        # Measuring the shards that are still due for a split would dominate the reads of the next steps.
        host.router.admin.reshape(False)
        host.run_step("back up", megabytes, host.back_up)
        host.run_step("new learner", megabytes, host.copy_to_learner)
        return int(host.has_failed)


if __name__ == "__main__":
    sys.exit(main())
