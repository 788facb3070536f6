"""How many hosts, shards and learners a new cluster may have."""

from __future__ import annotations

import click

VOTERS = (1, 3, 5)
"""How many voters a group may have."""
LEARNERS_PER_TIER_MAX = 99


def check_host_count(count: int) -> None:
    """Every host holds every shard, so there are as many hosts as a group may have voters."""
    if count not in VOTERS:
        raise click.BadParameter(f"a group has 1, 3 or 5 voters, so a cluster has 1, 3 or 5 hosts, not {count}")


def tiers(text: str) -> tuple[int, ...]:
    """The type of ``--learners``: how many in tier 1, in tier 2 and so on; 0 for none."""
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
