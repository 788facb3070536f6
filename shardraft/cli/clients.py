"""``shardraft clients``: the busiest client connections of all hosts and learners."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import attrs
import click

from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.cli.shards import format_size, print_rows
from shardraft.reporting import exit_code_of, line_of
from shardraft.requests.clients import (
    LISTED_CLIENTS_MAX,
    ClientConnection,
    ClientsReply,
    NameTotal,
    largest_totals,
)
from shardraft.types import HostId

_COLUMNS = (
    "host",
    "client",
    "name",
    "address",
    "cost/s",
    "requests/s",
    "bytes/s",
    "polls",
    "requests",
    "received",
    "sent",
)
_TOTAL_COLUMNS = ("host", "client", "name", "connections", "polls")


@click.command("clients")
@click.option(
    "--limit",
    type=click.IntRange(1, LISTED_CLIENTS_MAX),
    default=20,
    show_default=True,
    help="The number of connections to list.",
)
@json_option
@target_options
def clients_command(limit: int, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> int:
    """List the busiest client connections of all hosts and learners. With TLS, this needs the role admin.

    The list is ordered by cost: an estimate of the host's work, in which one small request counts as 1. It includes the
    rows that scans and counts walk. Polls are the open requests of watches and in-memory replicas.

    The client is the router's client_name, by default HOSTNAME:PID. The name is that of its certificate.

    Rates cover the last 5 to 10 seconds. The totals count what the host has received and sent since the client
    connected. One request may carry many operations.

    A second table has the clients and the certificates with the most connections or polls, however idle they are. Each
    is shown with the process at which it has the most.

    If a process does not answer, the others are still listed, and the exit code is not 0.

    --json adds each certificate's serial number and role. A client behind a proxy or tunnel has the proxy's address.
    In a program, call Admin.clients.
    """
    target = target_of(endpoints, timeout_seconds)
    results = with_router(target, lambda router: router.admin.clients(limit=limit), awaits="host")
    replies = [each for each in results if isinstance(each, ClientsReply)]
    failures = [each for each in results if not isinstance(each, ClientsReply)]
    rows = [(reply.host, each) for reply in replies for each in reply.connections]
    rows = sorted(rows, key=lambda row: -row[1].cost_per_second)[:limit]
    total = sum(reply.total for reply in replies)
    names = _largest_names(replies)
    if as_json:
        clients = [{"host": host, **attrs.asdict(each)} for host, each in rows]
        failed = [{"endpoint": each.endpoint, "error": line_of(each.error)} for each in failures]
        totals = [{"host": host, **attrs.asdict(each)} for host, each in names]
        print_json({"clients": clients, "total": total, "names": totals, "failed": failed})
    else:
        print_rows(_COLUMNS, [(host, *_cells_of(each)) for host, each in rows])
        print(f"{len(rows)} of {total:,} client connections")
        _print_names(names)
    for failure in failures:
        reason = line_of(failure.error).removeprefix(f"{failure.endpoint}: ")
        print(f"error: {failure.endpoint}: {reason}", file=sys.stderr)
    return max((exit_code_of(each.error) for each in failures), default=0)


def _largest_names(replies: Sequence[ClientsReply]) -> list[tuple[HostId, NameTotal]]:
    """Return the names with the most connections or polls at one process, because the limits apply to each process."""
    rows = [(reply.host, each) for reply in replies for each in reply.names]
    # Keep at most two rows for each name. Otherwise one fleet would fill the table with a row for each process.
    by_connections = sorted(rows, key=lambda row: (row[1].connections, row[1].polls, -row[0]))
    by_polls = sorted(by_connections, key=lambda row: row[1].polls)
    hosts: dict[NameTotal, HostId] = {}
    for ascending in (by_connections, by_polls):
        largest = {(each.name, each.is_certificate): (each, host) for host, each in ascending}
        hosts.update(largest.values())
    return [(hosts[each], each) for each in largest_totals(list(hosts))]


def _print_names(names: Sequence[tuple[HostId, NameTotal]]) -> None:
    if names:
        print("\nmost connections and polls:")
        print_rows(_TOTAL_COLUMNS, [(host, *_cells_of_total(each)) for host, each in names])


def _cells_of_total(total: NameTotal) -> list[str]:
    name = _cell_of_name(total.name)
    return [*(("*", name) if total.is_certificate else (name, "*")), f"{total.connections:,}", f"{total.polls:,}"]


def _cell_of_name(name: str) -> str:
    return (name if name.isprintable() else repr(name)) or "-"


def _cells_of(client: ClientConnection) -> list[str]:
    return [
        _cell_of_name(client.client_name),
        _cell_of_name(client.name),
        client.address,
        f"{client.cost_per_second:,.1f}",
        f"{client.requests_per_second:,.1f}",
        format_size(round(client.bytes_per_second)),
        f"{client.polls:,}",
        f"{client.requests:,}",
        format_size(client.received_bytes),
        format_size(client.sent_bytes),
    ]
