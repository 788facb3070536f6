"""``shardraft drain``: move all replicas off a host."""

from __future__ import annotations

import math
import shlex
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.admin.checks import check_planner_is_on, drain_warnings, find_host, shards_on
from shardraft.admin.copies import REPORT_SECONDS, copies_to_hosts, copy_lines
from shardraft.admin.selection import selected_hosts
from shardraft.cli.common.operating import operate
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.selecting import host_or_domain
from shardraft.cli.common.target import target_of, target_options
from shardraft.errors import Conflict, DeadlineExceeded
from shardraft.placement.planner import Action, describe, plan
from shardraft.placement.state import state_of
from shardraft.reporting import counted, named
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft_router import Router

_POLL_SECONDS: Final = 0.5
_STATUS_SECONDS_MAX: Final = 3.0
"""Limits the request for the progress of copies, because the drained host may never answer it."""


@click.command("drain")
@click.argument("selection", type=host_or_domain, nargs=-1, required=True, metavar="ID|DOMAIN|MACHINE...")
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
    selection: tuple[HostId | str, ...],
    undo: bool,
    no_wait: bool,
    within_seconds: float | None,
    as_json: bool,
    **target: Any,
) -> int:
    """Move all replicas off a host, and say when it can be stopped. The host may be dead.

    \b
    shardraft drain 4
    shardraft drain 4 --undo
    shardraft drain machine:3

    A failure domain or a machine stands for all its hosts. Name a machine by its address, or as machine:ID with the id
    of one of its hosts. A drain that would leave fewer than three live hosts is refused. One that puts a majority of a
    shard's voters in one failure domain or on one machine proceeds with a warning. After Ctrl-C the drain continues;
    run the same command to resume waiting.

    The replicas of a host that is down are rebuilt at once, without the usual wait of ten minutes.
    """

    async def drain(router: Router) -> int:
        state = state_of(await router.admin.survey())
        hosts = selected_hosts(selection, state.domains, state.endpoints)
        in_use = [host for host in hosts if not find_host(state, host).drain]
        if undo:
            await router.admin.drain(hosts, undo=True)
            condition, line = "in use", "takes replicas again"
        else:
            warnings = drain_warnings(state, hosts)
            # The drain of a removed or lost host must be renewed to accept what the warning describes.
            if new := [host for host in hosts if host in in_use or (warnings and state.hosts[host].is_drain_implied)]:
                await router.admin.drain(new, check=True)
            for warning in warnings:
                print(warning, file=sys.stderr, flush=True)
            condition, line = "draining", "is being drained (see shardraft plan)"
            if not no_wait:
                await _await_empty(router, hosts, within_seconds)
                condition = "drained"
                line = "holds no replicas: it can be stopped (shardraft member remove --host {} removes it)"
        lines = [f"host {host} {'was not drained' if undo and host in in_use else line.format(host)}" for host in hosts]
        for text in [json_of({"id": hosts[0], "ids": list(hosts), "state": condition})] if as_json else lines:
            print_done(text)
        return 0

    given = shlex.join(map(str, selection))
    return operate(target_of(**target), drain, f"see shardraft plan; shardraft drain {given} --undo cancels it")


async def _await_empty(router: Router, hosts: tuple[HostId, ...], within_seconds: float | None) -> None:
    import trio

    reported = time.monotonic()
    deadline = reported + (math.inf if within_seconds is None else within_seconds)
    printed: set[str] = set()
    held: set[ShardId] | None = None
    while True:
        state = state_of(await router.admin.survey())
        # Until a membership change is fully committed, a later leader may still need the removed host's vote.
        unsure = {shard.shard for shard in state.shards if not shard.is_committed}
        held = {shard.shard for shard in shards_on(state, *hosts)} | (unsure if held is None else unsure & held)
        hosts = tuple(host for host in hosts if host in state.hosts)
        if not held or not hosts:
            return
        if cancelled := [host for host in hosts if not state.hosts[host].drain]:
            raise Conflict(f"the drain of {named('host', cancelled)} was cancelled")
        check_planner_is_on(state)
        verb = "holds" if len(hosts) == 1 else "hold"
        lines = [f"{named('host', hosts)} still {verb} {len(held)} of {counted(len(state.shards), 'shard')}"]
        waits = [step for step in plan(state) if step.action is Action.WAIT]
        lines += [describe(step) for step in waits if step.shard in held or {*step.remove} & {*hosts}]
        for line in lines:
            if line not in printed:
                print(line, file=sys.stderr, flush=True)
        printed.update(lines)
        if (left_seconds := deadline - time.monotonic()) <= 0:
            raise DeadlineExceeded(f"{lines[0]}; the drain continues")
        if time.monotonic() - reported >= REPORT_SECONDS and left_seconds > _STATUS_SECONDS_MAX:
            view = await router.admin.view(learners=False, timeout_seconds=_STATUS_SECONDS_MAX)
            for line in copy_lines(each for each in copies_to_hosts(view.hosts) if each.shard in held):
                print(line, file=sys.stderr, flush=True)
            reported = time.monotonic()
        await trio.sleep(_POLL_SECONDS)
