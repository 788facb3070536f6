"""``shardraft hosts``: the state, replicas and load of each voter host."""

from __future__ import annotations

from typing import Any

import click

from shardraft.admin.checks import shards_on
from shardraft.admin.machines import distinct_machines, hosts_by_domain
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.cli.shards import Load, format_rate, format_size, measure_load, print_rows
from shardraft.placement.state import ClusterState, HostState


@click.command("hosts")
@json_option
@target_options
def hosts_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show each voter host: its state, its replicas and leaders, their size, its free disk space and its load.

    Hosts are grouped by failure domain, and then by machine. The state is up, silent (unreachable, but not yet
    considered dead), dead, away (in maintenance), draining or drained. A host that joins again after
    member remove is still drained; --json reports that as drained_by_removal.

    Sizes are estimates. Load is measured for half a second: the writes that its replicas apply, and the keys and pages
    of scans that clients read from it. Busy is the share of the last minute (load_window_ms) for which its main loop
    was working; at 100% the host can serve no more. Leader priorities are shown if they differ.

    Two hosts count as one machine if they have the same address, and either have the same domain or were started by
    one command with --processes. So hosts behind one proxy address count as different machines if you give them
    different domains. shardraft hosts --json lists the machines.

    Wherever a command takes a domain, you can name a machine instead. Write its address, or machine:2 for the machine
    that runs host 2. If a domain has the same name, the command uses the domain.
    """
    state, load = with_router(target_of(endpoints, timeout_seconds), measure_load, awaits="host")
    machines = state.machines
    values = [_host_value(state, each, load) | {"machine": machines[host].name} for host, each in state.hosts.items()]
    groups = hosts_by_domain(state.domains)
    if as_json:
        domains = [{"name": name, "hosts": hosts} for name, hosts in groups.items()]
        grouped = [{"name": each.name, "hosts": list(each.hosts)} for each in distinct_machines(machines)]
        print_json({"hosts": values, "domains": domains, "machines": grouped})
        return
    values.sort(key=lambda each: (groups[each["domain"]][0], machines[each["id"]].hosts[0]))
    rows = [
        [
            *(each[name] for name in ("id", "endpoint", "domain", "state", "replicas", "leads")),
            *map(format_size, (each["size_bytes"], each["free_bytes"])),
            f"{each['writes_per_second']:,}",
            format_rate(each["reads_per_second"]),
            "?" if each["busy_percent"] is None else f"{each['busy_percent']}%",
        ]
        for each in values
    ]
    columns = [
        "host",
        "endpoint",
        "domain",
        "state",
        "replicas",
        "leads",
        "size",
        "free",
        "writes/s",
        "reads/s",
        "busy",
    ]
    if len({each["leader_priority"] for each in values}) > 1:
        columns.append("priority")
        rows = [[*row, each["leader_priority"]] for row, each in zip(rows, values, strict=True)]
    print_rows(columns, rows)


def _host_value(state: ClusterState, host: HostState, load: Load) -> dict[str, Any]:
    held = shards_on(state, host.host)
    if host.is_lost:
        condition = "dead"
    elif host.drain:
        condition = "draining" if held else "drained"
    elif host.away_ms:
        condition = "away"
    else:
        condition = "up" if host.answers else "dead" if state.is_dead(host.host) else "silent"
    return {
        "id": host.host,
        "endpoint": host.endpoint,
        "domain": host.domain,
        "state": condition,
        "drained_by_removal": condition == "drained" and host.is_drain_implied,
        "silent_ms": host.silent_ms,
        "away_ms": host.away_ms,
        "shards": [shard.shard for shard in held],
        "replicas": len(held),
        "leads": sum(shard.leader == host.host for shard in held),
        "size_bytes": sum(shard.size_bytes for shard in held),
        "free_bytes": host.free_bytes if host.answers else None,
        "writes_per_second": sum(load.writes[shard.shard] for shard in held) if host.answers else 0,
        "reads_per_second": load.reads_of([(host.host, shard.shard) for shard in held]) if host.answers else None,
        "busy_percent": host.busy_percent,
        "leader_priority": host.leader_priority,
    }
