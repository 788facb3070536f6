"""``shardraft clients``: the busiest client connections of all hosts and learners."""

from __future__ import annotations

import sys

import attrs
import click

from shardraft.cli.common import json_option, print_json, target_of, target_options, with_router
from shardraft.cli.shards import format_size, print_rows
from shardraft.reporting import exit_code_of, line_of
from shardraft.requests.clients import LISTED_CLIENTS_MAX, ClientConnection, ClientsReply, load_of

_COLUMNS = ("host", "name", "address", "requests/s", "bytes/s", "requests", "received", "sent")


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

    The name is that of the client's certificate. Rates cover the last 5 to 10 seconds. The totals count what the host
    has received and sent since the client connected. One request may carry many operations.

    If a process does not answer, the others are still listed, and the exit code is not 0.
    """
    target = target_of(endpoints, timeout_seconds)
    results = with_router(target, lambda router: router.admin.clients(limit=limit), awaits="host")
    replies = [each for each in results if isinstance(each, ClientsReply)]
    failures = [each for each in results if not isinstance(each, ClientsReply)]
    rows = [(reply.host, each) for reply in replies for each in reply.connections]
    rows = sorted(rows, key=lambda row: -load_of(row[1].requests_per_second, row[1].bytes_per_second))[:limit]
    total = sum(reply.total for reply in replies)
    if as_json:
        clients = [{"host": host, **attrs.asdict(each)} for host, each in rows]
        failed = [{"endpoint": each.endpoint, "error": line_of(each.error)} for each in failures]
        print_json({"clients": clients, "total": total, "failed": failed})
    else:
        print_rows(_COLUMNS, [(host, *_cells_of(each)) for host, each in rows])
        print(f"{len(rows)} of {total:,} client connections")
    for failure in failures:
        reason = line_of(failure.error).removeprefix(f"{failure.endpoint}: ")
        print(f"error: {failure.endpoint}: {reason}", file=sys.stderr)
    return max((exit_code_of(each.error) for each in failures), default=0)


def _cells_of(client: ClientConnection) -> list[str]:
    return [
        (client.name if client.name.isprintable() else repr(client.name)) or "-",
        client.address,
        f"{client.requests_per_second:,.1f}",
        format_size(round(client.bytes_per_second)),
        f"{client.requests:,}",
        format_size(client.received_bytes),
        format_size(client.sent_bytes),
    ]
