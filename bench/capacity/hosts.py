"""Counts the calls that three hosts and a larger cluster complete when every host has the same CPU quota.

    python -m bench.capacity.hosts [--quick] [--hosts 12] [--only puts gets]

The control has as many hosts as the larger cluster, but one shard, so all but three of its hosts are empty.
Use an otherwise idle Linux machine. docs/reference/performance.md describes the method.
"""

from __future__ import annotations

from contextlib import ExitStack

from bench.capacity import callers, clients
from bench.capacity.callers import Setup
from bench.capacity.clusters import FOUNDERS, GrowingCluster, free_addresses
from bench.capacity.report import Report, parser_for
from shardraft.local.layout import DEFAULT_SHARDS
from shardraft.reporting import counted

WORKLOADS: dict[str, tuple[str, callers.Workload]] = {
    "puts": ("put", callers.puts),
    "gets": ("get", callers.gets),
    "transfers": ("transfer", callers.transfers),
    "lists": ("list of 3 keys", callers.lists),
}


def main(arguments: list[str] | None = None) -> None:
    parser = parser_for(__doc__, list(WORKLOADS))
    size = "of the larger cluster, a multiple of three (default: 12)"
    parser.add_argument("--hosts", type=int, choices=range(6, 49, 3), default=12, metavar="N", help=size)
    shards = f"of the larger cluster (default: {DEFAULT_SHARDS})"
    parser.add_argument("--shards", type=int, choices=range(2, 1025), default=DEFAULT_SHARDS, metavar="N", help=shards)
    options = parser.parse_args(arguments)
    clients.raise_file_limit()
    few, many = options.callers * FOUNDERS, options.callers * options.hosts
    layouts = [(FOUNDERS, DEFAULT_SHARDS), (options.hosts, options.shards), (options.hosts, 1), (FOUNDERS, 1)]
    loads = {
        f"{layout[0]} hosts, {counted(layout[1], 'shard')}, {count} callers": (layout, count)
        for layout, count in [(layouts[0], few), *((each, many) for each in layouts)]
    }
    report = Report("hosts", f"{options.hosts} hosts over {FOUNDERS}", options.hosts // FOUNDERS, options.out)
    with ExitStack() as stack:
        addresses = free_addresses(sum(hosts for hosts, _ in layouts))
        growing = {each: GrowingCluster(stack, [addresses.pop() for _ in range(each[0])], each[1]) for each in layouts}
        for each in growing.values():
            each.grow()
        pipes = stack.enter_context(callers.start_callers(many))
        clusters = {layout: each.settle() for layout, each in growing.items()}
        for label, workload in (WORKLOADS[name] for name in options.only):
            setups = {name: Setup(clusters[layout], workload, count) for name, (layout, count) in loads.items()}
            report.add(
                label, callers.compare(setups, pipes, options.cpu_percent / 100, options.seconds, options.rounds)
            )
        for cluster in clusters.values():
            callers.check_balances(cluster)
    report.save()


if __name__ == "__main__":
    main()
