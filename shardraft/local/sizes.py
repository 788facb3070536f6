"""Validation of the numbers of hosts and learners in a new cluster, and the limit on processes."""

from __future__ import annotations

import click

VOTERS = (1, 3, 5)
"""The allowed numbers of voters in a new Raft group."""
LEARNERS_PER_TIER_MAX = 99
PROCESSES_MAX = 64
"""The limit on ``--processes``."""


def check_host_count(count: int) -> None:
    """Raise ``click.BadParameter`` unless ``count`` is in ``VOTERS``. Each founding host is a voter of every shard."""
    if count not in VOTERS:
        raise click.BadParameter(f"a group has 1, 3 or 5 voters, so a cluster has 1, 3 or 5 hosts, not {count}")


def tiers(text: str) -> tuple[int, ...]:
    """Parse the value of ``--learners`` into the number of learners in each tier. "0" means no learners."""
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isdecimal() and int(part) <= LEARNERS_PER_TIER_MAX for part in parts):
        raise click.BadParameter(
            f"{text} is not a list of numbers up to {LEARNERS_PER_TIER_MAX}, one per tier, such as 2,2"
        )
    counts = tuple(int(part) for part in parts)
    while counts and counts[-1] == 0:
        counts = counts[:-1]
    if 0 in counts:
        raise click.BadParameter(f"{text}: a tier below an empty tier has no parents")
    return counts
