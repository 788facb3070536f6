"""``python -m bench.distance``: what compression saves a learner 150 ms away, and how fast its snapshots arrive.

The JSON values are the records of Debian's package iso-codes (LGPL 2.1 or later), which must be installed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness.launching import LOOPBACK, Processes, free_ports
from bench.harness.saved import save_table
from bench.story.link import Link
from shardraft_router.blocking import open_router

ISO_CODES: Final = Path("/usr/share/iso-codes/json")
BYTES_PER_SECOND: Final = 1_000_000_000 // 8
ROUND_TRIP_SECONDS: Final = 0.15
HOST, LEARNER, SHARDS = 1, 101, 8
BATCH_KEYS: Final = 100
WAIT_SECONDS_MAX: Final = 120
SETTINGS: Final = (
    (),
    ("snapshot_chunks_in_flight_max = 32",),
    ("snapshot_chunks_in_flight_max = 32", "snapshots_max = 4", "snapshot_bytes_per_second_max = 0"),
)


class Sites:
    """A host with the ``[limits]`` in ``settings``, and a link for its learner. Both run until ``stack`` closes."""

    def __init__(self, stack: ExitStack, settings: Sequence[str] = ()) -> None:
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.directory / "host.toml").write_text("\n".join(["[limits]", *settings]))
        ports = free_ports(2)
        self.host, self.learner = (f"{LOOPBACK}:{port}" for port in ports)
        self.link = Link(stack, ports[:1], sys.maxsize, BYTES_PER_SECOND, ROUND_TRIP_SECONDS / 2)
        self.servers = Processes(self.directory, os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)})
        stack.callback(self.servers.stop)
        options = f"--listen={self.host}", f"--shards={SHARDS}", "--data-dir=host", "--config=host.toml"
        self.servers.start("host", [sys.executable, "-m", "shardraft", "host", *options])
        self.wait_until(lambda: "started" in self.servers.log_path("host").read_text())
        self.router = stack.enter_context(open_router(self.host, timeout_seconds=60))

    def wait_until(self, condition: Callable[[], bool]) -> float:
        """Return the time at which ``condition`` held."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            self.servers.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"a server was not ready within {WAIT_SECONDS_MAX} s")
            time.sleep(0.02)
        return time.monotonic()

    def write(self, values: Sequence[bytes]) -> None:
        for start in range(0, len(values), BATCH_KEYS):
            batch = enumerate(values[start : start + BATCH_KEYS], start)
            self.router.put_many({b"record/%d" % number: value for number, value in batch})

    def compact(self) -> None:
        for shard in self.router.admin.view().shards:
            self.router.admin.compact(shard.shard, HOST, timeout_seconds=60)

    def start_learner(self, *options: str) -> None:
        program = sys.executable, "-m", "bench.story.distant", json.dumps(self.link.routes), "learner"
        identity = f"--id={LEARNER}", f"--listen={self.learner}", "--data-dir=learner"
        self.servers.start("learner", [*program, *identity, f"--parent={self.host}", *options])

    def bytes_until_current(self) -> int:
        """Wait for the learner, and return all bytes that the link has carried in both directions."""
        self.wait_until(lambda: [each.lag_entries for each in self.router.admin.view().learners] == [0])
        return self.link.carried_bytes


def carried_bytes(values: Sequence[bytes], *options: str) -> tuple[int, int]:
    """Return the bytes that ``values`` take as snapshots, and as entries."""
    with ExitStack() as stack:
        sites = Sites(stack)
        sites.write(values)
        sites.compact()
        sites.start_learner(*options)
        snapshots = sites.bytes_until_current()
        sites.write(values)
        return snapshots, sites.bytes_until_current() - snapshots


def compression_rows() -> Iterator[list[str]]:
    lists = [each for path in sorted(ISO_CODES.glob("iso_*.json")) for each in json.loads(path.read_bytes()).values()]
    records = [json.dumps(record).encode() for each in lists for record in each]
    if not records:
        sys.exit(f"{ISO_CODES} has no data: install the package iso-codes")
    for name, values in ("JSON records", records), ("random values", [os.urandom(10_000) for _ in range(2000)]):
        pairs = zip(carried_bytes(values, "--compress"), carried_bytes(values), strict=True)
        label = f"{len(values):,} {name} of {sum(map(len, values)) // len(values):,} bytes"
        yield [label, *(f"{compressed / plain:.2f}" for compressed, plain in pairs)]


def copy_rate(settings: Sequence[str], megabytes: int) -> str:
    """Return the Mbit/s of a first copy, including the pauses between its shards."""
    with ExitStack() as stack:
        sites = Sites(stack, settings)
        sites.write([os.urandom(10_000)] * 100 * megabytes)
        sites.compact()
        sites.start_learner()
        began = sites.wait_until(lambda: sites.link.carried_bytes > 100_000)
        ended = sites.wait_until(lambda: sites.link.carried_bytes > megabytes * 1_000_000)
        sites.bytes_until_current()
        return f"{8 * megabytes / (ended - began):.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["compression", "windows"])
    parser.add_argument("--megabytes", type=int, default=400, help="The size of the copy whose rate is measured.")
    options = parser.parse_args()
    if options.only != "windows":
        save_table(
            "compression", ["share of the bytes with `--compress`", "snapshots", "entries"], list(compression_rows())
        )
    if options.only != "compression":
        rows = [
            [", ".join(f"`{line}`" for line in each) or "defaults", copy_rate(each, options.megabytes)]
            for each in SETTINGS
        ]
        save_table("windows", ["the parent's settings", "Mbit/s of a first copy"], rows)


if __name__ == "__main__":
    main()
