"""Estimates the capacity of larger clusters relative to three hosts.

    python -m bench.capacity.hosts [--quick] [--hosts 12] [--only puts gets]

Routers get all hosts as endpoints, as they do from ``shardraft deploy``.
Use an otherwise idle Linux machine. docs/reference/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import os
from contextlib import ExitStack

from bench.capacity import callers, clients
from bench.capacity.clusters import FOUNDERS, GrowingCluster, free_addresses
from bench.capacity.report import Report, parser_for, rounds_and_seconds
from shardraft.local.layout import DEFAULT_SHARDS

ROWS: dict[str, tuple[str, callers.Workload, int]] = {
    "puts": ("blocking puts", callers.puts, 8),
    "gets": ("blocking gets", callers.gets, 8),
    "lists": ("lists of three keys", callers.lists, 4),
    "first-gets": ("opening a router and reading a key", callers.first_gets, 1),
    "watched-puts": ("puts while every client has an idle watch", callers.watched_puts, 8),
}
"""The label, the workload and the callers per host. Watches come last, because hosts keep their ranges for a while."""
WATCHED_HOSTS_PER_CORE_MAX = 6
"""Each watching caller polls most hosts. In a larger cluster the polls overload the machine, and calls time out."""


def measure_gains(report: Report, hosts: int, options: argparse.Namespace) -> None:
    rows = [row for name, row in ROWS.items() if name in options.only]
    if ROWS["watched-puts"] in rows and hosts > WATCHED_HOSTS_PER_CORE_MAX * (os.cpu_count() or 1):
        rows.remove(ROWS["watched-puts"])
        print(f"watched-puts is skipped for {hosts} hosts: it needs a core per {WATCHED_HOSTS_PER_CORE_MAX} hosts")
    if not rows:
        return
    with ExitStack() as stack:
        addresses = free_addresses(2 * hosts)
        clusters = [GrowingCluster(stack, addresses[:hosts], options.shards or max(DEFAULT_SHARDS, hosts))]
        if hosts > FOUNDERS:
            firsts = range(hosts, 2 * hosts, FOUNDERS)
            clusters += [GrowingCluster(stack, addresses[first : first + FOUNDERS], DEFAULT_SHARDS) for first in firsts]
        deployments = [each.grow() for each in clusters]
        pipes = stack.enter_context(callers.start_callers(hosts * max(per_host for _, _, per_host in rows)))
        for label, workload, per_host in rows:
            rounds = callers.compare(workload, deployments, pipes[: hosts * per_host], *rounds_and_seconds(options))
            report.add_gain(label, hosts, rounds)


def main(arguments: list[str] | None = None) -> None:
    parser = parser_for(__doc__, list(ROWS))
    sizes = "the cluster sizes, in multiples of three (default: 3 6 12 24)"
    parser.add_argument(
        "--hosts", type=int, nargs="+", choices=range(3, 49, 3), default=[3, 6, 12, 24], metavar="N", help=sizes
    )
    parser.add_argument("--shards", type=int, help="of the measured cluster (default: one per host, and at least 8)")
    options = parser.parse_args(arguments)
    clients.raise_file_limit()
    report = Report("hosts", options.out)
    for hosts in sorted(options.hosts):
        measure_gains(report, hosts, options)
    report.finish()
    larger = sorted(hosts for hosts in options.hosts if hosts > FOUNDERS)
    report.save_gains("hosts", ["gain over three hosts", *(f"{hosts} hosts" for hosts in larger)], larger)


if __name__ == "__main__":
    main()
