"""``shardraft split`` and ``shardraft reshape``: split a shard, and allow or forbid splits."""

from __future__ import annotations

import base64
import sys
from typing import TYPE_CHECKING, Any

import click

from shardraft.admin.procedure import Progress
from shardraft.cli.common.operating import operate
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import bytes_of, json_option, positive_id
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import target_of, target_options
from shardraft.reporting import named, shown
from shardraft.types import ShardId

if TYPE_CHECKING:
    from shardraft_router import Router


@click.command("split")
@click.argument("shard", type=positive_id, metavar="SHARD")
@single_option("--at", "key", metavar="KEY", help="Where the new shard begins.  [default: the middle of the data]")
@click.option("--base64", "is_base64", is_flag=True, help="KEY is given in base64.")
@json_option
@target_options
def split_command(shard: ShardId, key: str | None, is_base64: bool, as_json: bool, **target: Any) -> int:
    """Split a shard in two while it serves requests. No data is copied, and a split cannot be undone.

    \b
    shardraft split 1
    shardraft split 4 --at users/m

    With hash partitioning, --at KEY means the slot of that key. With range partitioning, KEY is cut after its first
    "}", so that keys with the same {tag} stay together.

    With --at the command is safe to repeat. Without it, a repeated command splits the shard again, unless the first
    split is still unfinished. Splits must be allowed: see shardraft reshape.

    The old shard keeps its id and the lower part of its range. Without --at, the leader finds the middle. For a
    shard of 32 MiB or more, it estimates the middle from a sample of the keys.

    A split waits while the shard's replicas are being moved, while a backup runs, and possibly while the leader's disk
    is nearly full. It is refused if the cluster has 1,024 shards. A change of the shard's voters waits until the split
    has finished.
    """
    at = None if key is None else bytes_of(key, is_base64=is_base64)

    def show(progress: Progress) -> None:
        print(progress.message, file=sys.stderr, flush=True)

    async def split(router: Router) -> int:
        done = await router.admin.split(shard, at, on_progress=show)
        value = {
            "shard": done.shard,
            "new_shard": done.new_shard,
            "slot": done.slot,
            "key": None if done.key is None else shown(done.key),
            "key_base64": None if done.key is None else base64.b64encode(done.key).decode(),
            "epoch": done.epoch,
            "already_done": done.already_done,
        }
        verb = "was already split" if done.already_done else "is split"
        line = f"shard {done.shard} {verb}: shard {done.new_shard} begins at {done.boundary_in_words}"
        print_done(json_of(value) if as_json else line)
        return 0

    return operate(target_of(**target), split, "see shardraft shards before you split again")


@click.command("reshape")
@click.option("--on/--off", "on", default=None, help="Allow or forbid new splits; persists across restarts.")
@json_option
@target_options
def reshape_command(on: bool | None, as_json: bool, **target: Any) -> int:
    """Show whether shards may be split, or change that. It applies to the planner and to shardraft split.

    \b
    shardraft reshape
    shardraft reshape --on

    Reshaping is on in new clusters with hash partitioning, and off in all others. A split cannot be undone.

    A split that has started still finishes, and backups save the choice. While reshaping is off, plan and health
    suggest switching it on if one shard holds two thirds of the data.

    The planner splits by size only if each half gets a quarter of split_bytes, so it does not split a shard whose data
    is nearly all in one key, tag or slot. If your load moves slowly through the keys, raise load_window_ms, so that
    the planner observes it for longer. To see a split coming, watch the metrics shard_size_bytes and
    shard_operations_total.
    """

    async def reshape(router: Router) -> int:
        state = await router.admin.reshape(on)
        if state.silent_learners:
            print(
                f"warning: no contact with {named('learner', state.silent_learners)}. A learner that misses a split "
                "may answer a causal read with an older value: reconnect or stop it (see shardraft tree).",
                file=sys.stderr,
            )
        line = "reshaping is on: shards may be split" if state.on else "reshaping is off: no new split starts"
        value = {"reshaping": "on" if state.on else "off", "silent_learners": list(state.silent_learners)}
        print_done(json_of(value) if as_json else line)
        return 0

    return operate(target_of(**target), reshape, "see shardraft reshape")
