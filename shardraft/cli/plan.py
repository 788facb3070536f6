"""``shardraft plan``: show the planner's next steps, or switch it on or off."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs
import click

from shardraft.cli.common.colour import COMMAND, GOOD, WARNING, print_coloured
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.placement.domains import MACHINES_MIN
from shardraft.placement.planner import describe, plan
from shardraft.placement.reshaping import dominant_shard, reshape_advice, surplus_advice, surplus_hosts
from shardraft.placement.state import ClusterState, state_of
from shardraft.placement.steps import Action, Step
from shardraft.reporting import named, size_in_words
from shardraft.shards.machines import machine_count
from shardraft.types import HostId

if TYPE_CHECKING:
    from shardraft_router import Router

_STYLES: Final = {
    r"^the planner is on|^nothing to do": GOOD,
    r"^the planner is off|^shard \d+ waits|^each of shards [^:]+ waits|^this cluster cannot heal": WARNING,
    r"^shard \d+: [^(\n]+(?= \()": "bold magenta",
    **COMMAND,
}


@click.command("plan")
@click.option("--on/--off", "on", default=None, help="Switch the planner for the cluster; persists across restarts.")
@json_option
@target_options
def plan_command(on: bool | None, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show what the planner would do now, what waits, and why.

    \b
    shardraft plan
    shardraft plan --off

    The planner rebalances replicas and leaders, empties drained hosts, replaces dead ones, and splits large or busy
    shards while reshaping is on. While it is off it starts no moves or splits; those in progress continue.
    """

    async def fetch(router: Router) -> ClusterState:
        if on is not None:
            await router.admin.switch_planner(on=on)
        return state_of(await router.admin.survey())

    state = with_router(target_of(endpoints, timeout_seconds), fetch, awaits="host")
    steps, switch = plan(state), "off" if state.is_off else "on"
    usable = {host for host, each in state.hosts.items() if each.answers and not each.drain}
    can_heal = all(len(shard.voters) > 2 and usable - {*shard.voters} for shard in state.shards)
    if as_json:
        values = [{**attrs.asdict(step), "action": step.action.value, "shard": step.shard or None} for step in steps]
        summary = {"planner": switch, "steward": state.steward or None, "can_heal": can_heal}
        print_json({**summary, "steps": values, **_splits_as_json(state)})
        return
    if state.is_off:
        lines = ["the planner is off: it starts no moves until shardraft plan --on"]
    else:
        lines = [f"the planner is on; {f'host {state.steward}' if state.steward else 'nobody'} carries out its steps"]
    lines += _described(steps) or ["nothing to do: replicas and leaders are as even as they can be"]
    if state.is_reshaping:
        lines.append(f"reshaping is on: shards are split at {size_in_words(state.config.split_bytes)}, or for load")
    elif advice := reshape_advice(state):
        lines.append(advice)
    lines += [line for line in (describe_busy_hosts(state), surplus_advice(state)) if line]
    if not can_heal:
        lines.append(
            "this cluster cannot heal: that needs three voters per shard and a spare host (shardraft host --join)"
            + ("; hosts on a third machine are needed" if _lacks_machine(state, usable) else "")
        )
    print_coloured("\n".join(lines), _STYLES)


def _described(steps: list[Step]) -> list[str]:
    """Return a line for each step. Shards that wait for the same reason share a line."""
    waiting: dict[str, list[Step]] = {}
    for step in steps:
        if step.action is Action.WAIT and step.shard:
            waiting.setdefault(step.reason, []).append(step)
    lines = []
    for step in steps:
        group = waiting.get(step.reason, []) if step.action is Action.WAIT and step.shard else []
        if len(group) < 2:
            lines.append(describe(step))
        elif step is group[0]:
            lines.append(f"each of {named('shard', [each.shard for each in group])} waits: {step.reason}")
    return lines


def _lacks_machine(state: ClusterState, usable: set[HostId]) -> bool:
    machines = {host: each for host, each in state.machines.items() if host in usable}
    return machine_count(machines) < MACHINES_MIN <= state.machines_max


def describe_busy_hosts(state: ClusterState) -> str:
    """Return a line that names the hosts with a high busy share, or "". No step names one that cannot be relieved."""
    busy = [host for host in state.hosts if state.has_high_busy_share(host)]
    if not busy:
        return ""
    return (
        f"the busy share of {named('host', busy)} is at least {state.config.busy_percent} %: "
        "see `shardraft hosts` and `shardraft clients`"
    )


def _splits_as_json(state: ClusterState) -> dict[str, object]:
    dominant = dominant_shard(state)
    return {
        "reshaping": state.is_reshaping,
        "split_bytes": state.config.split_bytes,
        "dominant_shard": None if dominant is None else dominant.shard,
        "surplus_hosts": surplus_hosts(state),
    }
