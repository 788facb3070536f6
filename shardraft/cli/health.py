"""``shardraft health``: check a cluster, and print each problem with its remedy."""

from __future__ import annotations

from typing import Final

import click

from shardraft.admin.health import Health
from shardraft.cli.colour import BAD, COMMAND, GOOD, WARNING, print_coloured
from shardraft.cli.common import json_option, print_json, target_of, target_options, with_router
from shardraft.reporting import EXIT_REFUSED, EXIT_UNAVAILABLE
from shardraft.types import HostId

_EXIT_CODES: Final = {"healthy": 0, "degraded": EXIT_REFUSED, "unavailable": EXIT_UNAVAILABLE}
_STYLES: Final = {
    r"\A(healthy|safe.*)": GOOD,
    r"\Adegraded|^- warning:": WARNING,
    r"\A(unavailable|not safe.*)": BAD,
    r"^  remedy:": "bold",
    **COMMAND,
}


@click.command("health")
@click.option(
    "--can-stop", type=click.IntRange(1, 2**32 - 1), metavar="ID", help="Check whether this host can be stopped now."
)
@json_option
@target_options
def health_command(can_stop: HostId | None, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> int:
    """Check the cluster, and print a verdict with a reason and a remedy for each problem.

    \b
    shardraft health
    shardraft health --can-stop 2

    \b
    Exit codes:
      0  healthy, possibly with warnings
      1  degraded: every shard has a quorum, but something needs attention
      3  unavailable: a shard has no leader or no quorum, or cannot be judged from here

    With --can-stop the exit code is 0 if every shard of that host keeps a quorum of up-to-date voters without it,
    and 1 if not or if that is unknown. The check reserves nothing, so stop one host at a time.
    """
    health = with_router(
        target_of(endpoints, timeout_seconds), lambda router: router.admin.health(can_stop=can_stop), awaits="nothing"
    )
    if as_json:
        print_json(health.as_value())
    else:
        print_coloured("\n".join(_lines_of(health)), _STYLES)
    if health.can_stop is not None:
        return 0 if health.can_stop.safe else EXIT_REFUSED
    return _EXIT_CODES[health.verdict]


def _lines_of(health: Health) -> list[str]:
    stop = health.can_stop
    lines = [health.verdict if stop is None else f"{'safe' if stop.safe else 'not safe'} to stop host {stop.host}"]
    for finding in (stop or health).findings:
        label = "warning: " if finding.severity == "warning" else ""
        lines += [f"- {label}{finding.reason}", f"  remedy: {finding.remedy}"]
    return lines
