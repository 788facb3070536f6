"""A bystander's worst call and lost locks during heavy work, under real CPU quotas. It needs root, for cgroups."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench.busy_hosts.clients import LOCKS, Bystander, Writers
from bench.busy_hosts.clusters import ENTRIES, SETTLE_SECONDS, Etcd, Shardraft, bring_back, wait_until
from bench.harness.cpu_quota import cgroup_quota
from bench.harness.saved import save_table
from bench.systems import etcd

ROWS: Final = {
    "learner": f"a new learner, {ENTRIES:,} puts behind",
    "host": f"a returning host, {ENTRIES:,} puts behind",
    "connections": "250 TLS clients start together",
    "load": "a bulk load of 200,000 keys",
}
WRITERS: Final = {"connections": (250, 1, 16), "load": (4, 50, 1000)}
"""The processes, the batches of each, and the keys per batch."""


def measure(system: str, row: str, share: float, seconds_max: float) -> str:
    """Prepare a new cluster without a quota, and return the table's cell. Only the voter hosts get the quota."""
    with tempfile.TemporaryDirectory(prefix="busy-hosts-") as directory, ExitStack() as stack:
        servers = Etcd(Path(directory), stack) if system == "etcd" else Shardraft(Path(directory), stack)
        if row == "host":
            servers.remove(servers.absent)
        if row in WRITERS:
            writers = Writers(stack, servers.connector(), *WRITERS[row])
        else:
            asyncio.run(servers.write_log())
        bystander = Bystander(stack, servers.connector())
        for pid in servers.pids:
            stack.enter_context(cgroup_quota(pid, share))
        if row == "learner":
            progress = partial(servers.progress_of, asyncio.run(servers.add_learner()))
        elif row == "host":
            stack.enter_context(cgroup_quota(bring_back(servers), share))
            progress = partial(servers.progress_of, servers.endpoints[2])
        else:
            progress = partial(writers.start())
        began = time.monotonic()
        is_done = wait_until(lambda: progress() >= 1, seconds_max)
        seconds = time.monotonic() - began
        work = f"done in {seconds:.0f} s" if is_done else f"{100 * progress():.0f} % done in {seconds:.0f} s"
        time.sleep(SETTLE_SECONDS)  # Flushes and leader transfers follow the work.
        servers.check()
    print(f"{row}, {system} at {share:g} of a core: {bystander}; {work}", flush=True)
    return f"{bystander} ({work})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.busy_hosts", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--shares", nargs="+", type=float, default=[0.25, 0.1], help="each host's share of a core")
    parser.add_argument("--systems", nargs="+", choices=["shardraft", "etcd"], default=["shardraft", "etcd"])
    parser.add_argument("--seconds", type=float, default=60, help="the longest wait for the work of one cell")
    options = parser.parse_args()
    names = {"shardraft": "shardraft"}
    if "etcd" in options.systems:
        if missing := etcd.Etcd().missing():
            parser.error(f"{missing}: run make bench-deps, or pass --systems shardraft")
        names["etcd"] = f"etcd {etcd.etcd_version()} without TLS"
    multiprocessing.set_forkserver_preload(["bench.busy_hosts.clients", "grpc"])
    columns = [(system, share) for share in options.shares for system in options.systems]
    header = [f"{names[system]}, {share:g} core" for system, share in columns]
    rows = [
        [ROWS[row], *[measure(system, row, share, options.seconds) for system, share in columns]]
        for row in options.rows
    ]
    save_table("busy-hosts", [f"worst call, and lost locks of {len(LOCKS)}", *header], rows)


if __name__ == "__main__":
    main()
