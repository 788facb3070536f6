"""``shardraft drain``: move all replicas off a host."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.admin.checks import check_planner_is_on, find_host, shards_on
from shardraft.cli.common import (
    json_of,
    json_option,
    positive_id,
    print_done,
    target_of,
    target_options,
)
from shardraft.cli.operating import operate
from shardraft.errors import Conflict, DeadlineExceeded
from shardraft.placement.planner import Action, describe, plan
from shardraft.placement.state import state_of
from shardraft.reporting import counted
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft_router import Router

_POLL_SECONDS: Final = 0.5


@click.command("drain")
@click.argument("host", type=positive_id, metavar="ID")
@click.option("--undo", is_flag=True, help="Cancel the drain: the host gets replicas again.")
@click.option("--no-wait", is_flag=True, help="Return once the cluster knows of the drain.")
@click.option(
    "--within",
    "within_seconds",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Stop waiting after this long. The drain continues.",
)
@json_option
@target_options
def drain_command(
    host: HostId, undo: bool, no_wait: bool, within_seconds: float | None, as_json: bool, **target: Any
) -> int:
    """Move all replicas off a host, and say when it can be stopped. The host may be dead.

    \b
    shardraft drain 4
    shardraft drain 4 --undo

    A drain that would leave fewer than three live hosts is refused. After Ctrl-C the drain continues; run the same
    command to resume waiting.
    """

    async def drain(router: Router) -> int:
        state = state_of(await router.admin.survey())
        was_drained = find_host(state, host).drain
        if undo:
            await router.admin.drain(host, undo=True)
            condition, line = "in use", "takes replicas again" if was_drained else "was not drained"
        else:
            if not was_drained:
                await router.admin.drain(host, check=True)
            condition, line = "draining", "is being drained (see shardraft plan)"
            if not no_wait:
                await _await_empty(router, host, within_seconds)
                condition = "drained"
                line = f"holds no replicas: it can be stopped (shardraft member remove --host {host} removes it)"
        print_done(json_of({"id": host, "state": condition}) if as_json else f"host {host} {line}")
        return 0

    return operate(target_of(**target), drain, f"see shardraft plan; shardraft drain {host} --undo cancels it")


async def _await_empty(router: Router, host: HostId, within_seconds: float | None) -> None:
    import trio

    began = time.monotonic()
    printed: set[str] = set()
    held: set[ShardId] | None = None
    while True:
        state = state_of(await router.admin.survey())
        # Until a membership change is fully committed, a later leader may still need the removed host's vote.
        unsure = {shard.shard for shard in state.shards if not shard.is_committed}
        held = {shard.shard for shard in shards_on(state, host)} | (unsure if held is None else unsure & held)
        if not held or host not in state.hosts:
            return
        if not state.hosts[host].drain:
            raise Conflict(f"the drain of host {host} was cancelled")
        check_planner_is_on(state)
        lines = [f"host {host} still holds {len(held)} of {counted(len(state.shards), 'shard')}"]
        waits = [step for step in plan(state) if step.action is Action.WAIT]
        lines += [describe(step) for step in waits if step.shard in held or step.remove == (host,)]
        for line in lines:
            if line not in printed:
                print(line, file=sys.stderr, flush=True)
        printed.update(lines)
        if within_seconds is not None and time.monotonic() - began >= within_seconds:
            raise DeadlineExceeded(f"{lines[0]}; the drain continues")
        await trio.sleep(_POLL_SECONDS)
