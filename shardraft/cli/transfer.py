"""``shardraft transfer``: move leadership to another host."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from shardraft.cli.common.operating import Done, Report, for_each, operate
from shardraft.cli.common.parameters import json_option, positive_id
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import target_of, target_options
from shardraft.errors import Conflict, InvalidArgument, ShardraftError
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft_router import Router


@click.command("transfer")
@single_option("--shard", type=positive_id, metavar="N", help="The shard to transfer.")
@click.option("--all", "all_shards", is_flag=True, help="Every shard in which that host votes.")
@single_option("--to", "host", type=positive_id, required=True, metavar="HOST", help="The id of the new leader's host.")
@json_option
@target_options
def transfer_command(
    shard: ShardId | None,
    all_shards: bool,
    host: HostId,
    as_json: bool,
    endpoints: tuple[str, ...],
    timeout_seconds: float,
) -> int:
    """Transfer the leadership of one shard, or of all, to another host.

    \b
    shardraft transfer --shard 3 --to 2
    shardraft transfer --all --to 2

    No write is lost, and writes pause for a round trip or two. The planner rebalances leaders after two minutes unless
    it is off (shardraft plan --off); to keep leaders off a host, see shardraft away. If the host does not take over
    within an election timeout (longer on slow disks), the old leader continues and the exit code is 1.
    """
    if (shard is None) == (not all_shards):
        raise click.UsageError("give either --shard N or --all")
    report = Report(as_json=as_json)

    async def transfer(router: Router) -> int:
        shards = [shard] if shard is not None else await _shards_on(router, host)

        async def one(each: ShardId) -> None:
            await _transfer(router, each, host, report)

        await for_each(shards, one)
        return report.end()

    return operate(target_of(endpoints, timeout_seconds), transfer)


async def _shards_on(router: Router, host: HostId) -> list[ShardId]:
    shards = [shard.shard for shard in (await router.admin.view(learners=False)).shards if host in shard.voters]
    if not shards:
        raise InvalidArgument(f"host {host} has no voter of any shard")
    return shards


async def _transfer(router: Router, shard: ShardId, host: HostId, report: Report) -> None:
    report.print_progress(f"shard {shard}: transferring leadership to host {host}")
    began = time.monotonic()
    try:
        reply = await router.admin.transfer(shard, host)
        if reply.leader != host:
            raise Conflict(f"host {reply.leader} was elected instead of host {host}", shard=shard)
    except ShardraftError as error:
        report.failed(f"shard {shard}", {"shard": shard}, error)
        return
    seconds = round(time.monotonic() - began, 3)
    report.done(
        Done(
            f"shard {shard}: host {host} leads, term {reply.term} ({seconds:.2f} s)",
            {"shard": shard, "leader": host, "term": reply.term, "seconds": seconds},
        )
    )
