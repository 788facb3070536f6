"""``shardraft away``: put a host into maintenance mode."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.cli.common import (
    json_of,
    json_option,
    positive_id,
    print_done,
    target_of,
    target_options,
)
from shardraft.cli.operating import operate
from shardraft.placement.planner import in_words
from shardraft.types import HostId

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
@click.argument("host", type=positive_id, metavar="ID")
@click.option("--for", "seconds", type=duration, metavar="TIME", help="How long from now, such as 30m, 1h or 2d.")
@click.option("--undo", is_flag=True, help="End maintenance mode now.")
@json_option
@target_options
def away_command(host: HostId, seconds: float | None, undo: bool, as_json: bool, **target: Any) -> int:
    """Put a host into maintenance mode: it transfers its leaderships, keeps its replicas, and is not replaced.

    \b
    shardraft away 2 --for 1h
    shardraft away 2 --undo

    Refused if a shard would lose its quorum, counting hosts that are already down or in maintenance.
    """
    if (seconds is None) != undo:
        raise click.UsageError("give either --for TIME or --undo")

    async def away(router: Router) -> int:
        await router.admin.away(host, seconds or 0, check=True)
        away_ms = round((seconds or 0) * 1000)
        line = (
            "is not in maintenance"
            if undo
            else f"is in maintenance for {in_words(away_ms)}: until then it is not replaced"
        )
        print_done(json_of({"id": host, "away_ms": away_ms}) if as_json else f"host {host} {line}")
        return 0

    return operate(target_of(**target), away, "see shardraft hosts")
