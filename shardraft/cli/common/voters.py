"""The option ``--voters`` of ``shardraft host`` and ``shardraft deploy init``."""

from __future__ import annotations

import click

from shardraft.shards.founding import FOUNDING_VOTERS

voters_option = click.option(
    "--voters",
    type=click.Choice([str(count) for count in FOUNDING_VOTERS]),
    default=str(FOUNDING_VOTERS[0]),
    show_default=True,
    callback=lambda context, option, text: int(text),
    help="The voters per shard when the cluster is founded; the same on each founder. Three survive the loss of one "
    "machine. Five need five founders, and survive the loss of two.",
)
