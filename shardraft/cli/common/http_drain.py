"""The option ``--http-drain``, of ``shardraft gateway``, ``host`` and ``learner``."""

from __future__ import annotations

from typing import Final

import click

DRAIN_SECONDS_MAX: Final = 30
"""The stop deadlines of the systemd units and of the StatefulSet include this time."""


def _check_drain(_context: click.Context, _option: click.Parameter, seconds: float) -> float:
    if not 0 <= seconds <= DRAIN_SECONDS_MAX:  # Unlike click's range, this also refuses "nan".
        raise click.BadParameter(f"it must be between 0 and {DRAIN_SECONDS_MAX} seconds")
    return seconds


drain_option = click.option(
    "--http-drain",
    "http_drain_seconds",
    type=float,
    default=0,
    callback=_check_drain,
    metavar="SECONDS",
    help="After a stop signal, fail /readyz but keep serving HTTP for this long, so that a load balancer notices. "
    f"At most {DRAIN_SECONDS_MAX}.  [default: 0]",
)
