"""``shardraft away``: put a host into maintenance mode."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.admin.selection import Selection, selected_hosts
from shardraft.cli.common import (
    json_of,
    json_option,
    print_done,
    target_of,
    target_options,
)
from shardraft.cli.operating import operate
from shardraft.cli.selecting import host_or_domain
from shardraft.placement.state import state_of
from shardraft.placement.steps import in_words

if TYPE_CHECKING:
    from shardraft_router import Router

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_PART_OF_TIME: Final = r"([0-9]+(?:\.[0-9]+)?) ?(min|[smhd]) ?"


def duration(text: str) -> float:
    """Parse a duration with units, such as ``1h30m``, and return it in seconds."""
    parts = re.findall(_PART_OF_TIME, text) if re.fullmatch(f"(?:{_PART_OF_TIME})+", text) else []
    seconds = sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)
    if seconds < 1:
        raise click.BadParameter(f"{text!r} is not a duration of at least one second, such as 90s, 30m, 1h30m or 2d")
    return seconds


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
            else f"is in maintenance for {in_words(away_ms)}: until then it is not replaced"
        )
        value = {"id": hosts[0], "ids": list(hosts), "away_ms": away_ms}
        for text in [json_of(value)] if as_json else [f"host {host} {line}" for host in hosts]:
            print_done(text)
        return 0

    return operate(target_of(**target), away, "see shardraft hosts")
