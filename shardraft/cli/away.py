"""``shardraft away``: put a host into maintenance mode."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from shardraft.admin.selection import Selection, selected_hosts
from shardraft.cli.common.durations import duration
from shardraft.cli.common.operating import operate
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.selecting import host_or_domain
from shardraft.cli.common.target import target_of, target_options
from shardraft.placement.state import state_of
from shardraft.reporting import duration_in_words

if TYPE_CHECKING:
    from shardraft_router import Router


@click.command("away")
@click.argument("selection", type=host_or_domain, nargs=-1, required=True, metavar="ID|DOMAIN|MACHINE...")
@click.option("--for", "seconds", type=duration, metavar="TIME", help="How long from now, such as 30m, 1h or 2d.")
@click.option("--undo", is_flag=True, help="End maintenance mode now.")
@json_option
@target_options
def away_command(selection: Selection, seconds: float | None, undo: bool, as_json: bool, **target: Any) -> int:
    """Put a host into maintenance mode: it transfers its leaderships, keeps its replicas, and is not replaced.

    \b
    shardraft away 2 --for 1h
    shardraft away 2 --undo
    shardraft away machine:1 --for 1h

    A failure domain or a machine stands for all its hosts. Name a machine by its address, or as machine:ID with the id
    of one of its hosts. Refused if a shard would lose its quorum, counting hosts that are already down or in
    maintenance.
    """
    if (seconds is None) != undo:
        raise click.UsageError("give either --for TIME or --undo")

    async def away(router: Router) -> int:
        state = state_of(await router.admin.survey())
        hosts = selected_hosts(selection, state.domains, state.endpoints)
        await router.admin.away(hosts, seconds or 0, check=True)
        away_ms = round((seconds or 0) * 1000)
        line = (
            "is not in maintenance"
            if undo
            else f"is in maintenance for {duration_in_words(away_ms)}: until then it is not replaced"
        )
        value = {"id": hosts[0], "ids": list(hosts), "away_ms": away_ms}
        for text in [json_of(value)] if as_json else [f"host {host} {line}" for host in hosts]:
            print_done(text)
        return 0

    return operate(target_of(**target), away, "see shardraft hosts")
