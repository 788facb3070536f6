"""Measures blocking calls on shardraft and on each other system that is installed, in about three minutes.

`make bench-deps` installs the client libraries. The servers must be on PATH, or come from Debian's packages.
For a quick check of a change, select less: --systems etcd --only list-3 list-100
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import attrs

from bench.harness.launching import Processes, StartError
from bench.harness.saved import Cell, Figure, save_table
from bench.peers.consul import Consul
from bench.peers.etcd import Etcd
from bench.peers.nats import Nats
from bench.peers.ports import Client, NotInstalled, Peer
from bench.peers.postgresql import PostgreSql
from bench.peers.shardraft import Leased, Shardraft
from bench.peers.valkey import Valkey
from bench.peers.workers import WORKLOADS, WorkerError, Workers
from bench.peers.zookeeper import ZooKeeper

OTHERS: Final[dict[str, Callable[[], Peer]]] = {
    "leases": Leased,
    "etcd": Etcd,
    "zookeeper": ZooKeeper,
    "consul": Consul,
    "nats": Nats,
    "valkey": Valkey,
    "postgresql": PostgreSql,
}
START_SECONDS_MAX: Final = 60


def installed(names: list[str]) -> list[Peer]:
    peers: list[Peer] = [Shardraft()]
    for name in dict.fromkeys(names):
        try:
            peers.append(OTHERS[name]())
        except NotInstalled as error:
            print(f"{name} is skipped: {error}", flush=True)
    return peers


def wait_until_ready(peer: Peer, servers: Processes) -> Callable[[], Client]:
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        servers.check()
        try:
            return peer.connector()
        except Exception as error:  # Each client library has its own errors.
            if time.monotonic() > deadline:
                raise StartError(f"{peer.name} did not become ready: {error!r}") from error
        time.sleep(0.3)


def start(peers: list[Peer], processes: int, stack: ExitStack) -> dict[str, Workers]:
    started = []
    for peer in peers:
        servers = peer.start(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.callback(servers.stop)
        started.append((peer, servers))
    return {peer.name: Workers(peer.name, wait_until_ready(peer, each), processes, stack) for peer, each in started}


def cells_of(rates: dict[str, list[float]]) -> list[Cell]:
    """Return shardraft's ratio to etcd, the systems that are conclusively faster, and each system's rate."""
    # Ranges in eight columns would not fit on a page. The saved table has all rounds.
    medians: list[Cell] = [
        attrs.evolve(Figure.of(each, ",.0f"), lowest=None, highest=None) if each else "omitted"
        for each in rates.values()
    ]
    ours = rates[Shardraft.name]
    ratios = {name: Figure.ratio(ours, each) for name, each in rates.items() if each and name != Leased.name}
    faster = [name for name, ratio in ratios.items() if ratio.median < 1 and not ratio.is_inconclusive]
    return [ratios.get(Etcd.name, "not measured"), ", ".join(faster), *medians]


def measure(peers: list[Peer], workers: dict[str, Workers], options: argparse.Namespace) -> list[list[Cell]]:
    rows: list[list[Cell]] = []
    for workload in options.only:
        able = [peer for peer in peers if workload not in peer.unsupported]
        for peer in able:
            workers[peer.name].rate(workload, max(options.processes), peer.warm_up_seconds)
        for processes in options.processes:
            rates: dict[str, list[float]] = {name: [] for name in workers}
            for number in range(options.rounds):
                for name in [peer.name for peer in (able[::-1] if number % 2 else able)]:
                    workers[name].rate("get", processes, 0)  # A client's first call after a pause costs more.
                    rates[name].append(workers[name].rate(workload, processes, options.seconds))
            rows.append([f"{WORKLOADS[workload]}, {processes} process{'es' * (processes > 1)}", *cells_of(rates)])
            print(*rows[-1], sep=" | ", flush=True)
    for each in workers.values():
        each.verify()
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=__doc__)
    parser.add_argument("--systems", nargs="*", choices=OTHERS, default=list(OTHERS), help="those beside shardraft")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="the workloads")
    counts = range(1, 51)
    parser.add_argument(
        "--processes", nargs="+", type=int, choices=counts, default=[1, 16], metavar="N", help="default: 1 16"
    )
    parser.add_argument("--rounds", type=int, choices=counts, default=3, metavar="N", help="default: 3")
    parser.add_argument("--seconds", type=float, default=0.3, help="the length of a round (default: 0.3)")
    options = parser.parse_args()
    peers = installed(options.systems)
    guarantees = [[peer.name, peer.version, peer.writes, peer.reads, peer.locks] for peer in peers]
    header = ["calls per second", "ratio to etcd", "faster than shardraft", *[peer.name for peer in peers]]
    print(*header, sep=" | ", flush=True)
    try:
        with ExitStack() as stack:
            rows = measure(peers, start(peers, max(options.processes), stack), options)
    except (StartError, WorkerError) as error:
        raise SystemExit(f"error: {error}") from None
    save_table("peers", header, rows)
    save_table("peer-guarantees", ["system", "version", "writes", "reads", "locks"], guarantees)


if __name__ == "__main__":
    main()
