"""``shardraft hosts``, ``shards``, ``plan``, ``drain`` and ``away``: what lies where, and what is to move."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

import attrs
import click

from shardraft.cli.common import json_of, print_done, print_json, target_of, target_options, with_router
from shardraft.cli.operating import operate
from shardraft.errors import Conflict, DeadlineExceeded, InvalidArgument
from shardraft.placement.planner import Action, admitted_drains, describe, hosts_needed, in_words, plan
from shardraft.placement.state import ClusterState, HostState, ShardState, state_of
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft_router import Router

LOOK_SECONDS: Final = 0.5
"""Between two surveys: over this time load is measured, and so often a drain is looked at."""
_UNIT_SECONDS: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_PART_OF_TIME: Final = r"([0-9]+(?:\.[0-9]+)?) ?(min|[smhd]) ?"

host_argument = click.argument("host", type=click.IntRange(1, 2**32 - 1), metavar="ID")
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")


async def _state(router: Router) -> ClusterState:
    return state_of(await router.admin.survey())


# What lies where.


@click.command("hosts")
@json_option
@target_options
def hosts_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show each voter host: its state, its replicas and leaders, their size, its room and its load.

    Sizes are estimates. Load is the writes per second that its replicas apply, measured for half a second.
    """
    state, loads = with_router(target_of(endpoints, timeout_seconds), _measure)
    values = [_host_value(state, host, loads) for host in state.hosts.values()]
    if as_json:
        print_json({"hosts": values})
        return
    rows = [
        [
            *(each[name] for name in ("id", "endpoint", "domain", "state", "replicas", "leads")),
            *map(_size, (each["size_bytes"], each["free_bytes"])),
            f"{each['writes_per_second']:,}",
        ]
        for each in values
    ]
    _print_rows(("host", "endpoint", "domain", "state", "replicas", "leads", "size", "free", "writes/s"), rows)


@click.command("shards")
@json_option
@target_options
def shards_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show each shard: its leader and voters, its size and load, and where it is moving.

    Sizes are estimates, of one replica. Load is writes per second, measured for half a second.
    """
    state, loads = with_router(target_of(endpoints, timeout_seconds), _measure)
    values = [_shard_value(state, shard, loads[shard.shard]) for shard in state.shards]
    if as_json:
        print_json({"shards": values})
        return
    notes = ("staging", "leaving", "stopped", "silent")
    rows = [
        [
            each["shard"],
            each["leader"] or "none",
            _listed(each["voters"]),
            _size(each["size_bytes"]),
            f"{each['writes_per_second']:,}",
            ", ".join(f"{_listed(each[name])} {name}" for name in notes if each[name]) or "ok",
        ]
        for each in values
    ]
    _print_rows(("shard", "leader", "voters", "size", "writes/s", "replicas"), rows)


async def _measure(router: Router) -> tuple[ClusterState, dict[ShardId, int]]:
    """The cluster, and the writes per second of each shard."""
    import trio

    await router.admin.places()  # Connecting is not part of the time.
    began = time.monotonic()
    before = {shard.shard: shard.revision for shard in (await _state(router)).shards if shard.leader}
    await trio.sleep(LOOK_SECONDS)
    seconds = time.monotonic() - began
    state = await _state(router)
    writes = {shard.shard: shard.revision - before.get(shard.shard, shard.revision) for shard in state.shards}
    return state, {shard: max(0, round(count / seconds)) for shard, count in writes.items()}


def _host_value(state: ClusterState, host: HostState, loads: dict[ShardId, int]) -> dict[str, Any]:
    held = _held(state, host.host)
    if host.drain:
        condition = "draining" if held else "drained"
    elif host.away_ms:
        condition = "away"
    else:
        condition = "up" if host.answers else "dead" if state.is_dead(host.host) else "silent"
    return {
        "id": host.host,
        "endpoint": host.endpoint,
        "domain": host.domain,
        "state": condition,
        "silent_ms": host.silent_ms,
        "away_ms": host.away_ms,
        "shards": [shard.shard for shard in held],
        "replicas": len(held),
        "leads": sum(shard.leader == host.host for shard in held),
        "size_bytes": sum(shard.size_bytes for shard in held),
        "free_bytes": host.free_bytes if host.answers else None,
        "writes_per_second": sum(loads[shard.shard] for shard in held) if host.answers else 0,
    }


def _shard_value(state: ClusterState, shard: ShardState, load: int) -> dict[str, Any]:
    return {
        "shard": shard.shard,
        "leader": shard.leader or None,
        "voters": list(shard.voters),
        "staging": list(shard.staging),
        "leaving": list(shard.leaving),
        "stopped": list(shard.stopped),
        "silent": [host for host in sorted(shard.hosts) if not state.hosts[host].answers],
        "size_bytes": shard.size_bytes,
        "writes_per_second": load,
    }


def _held(state: ClusterState, host: HostId) -> list[ShardState]:
    return [shard for shard in state.shards if host in shard.hosts]


def _print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    from rich.console import Console

    from shardraft.cli.terminal import print_table

    print_table(Console(markup=False, emoji=False), columns, [list(map(str, row)) for row in rows])


def _size(size_bytes: int | None) -> str:
    if size_bytes is None:
        return "?"
    power = min(4, (len(str(size_bytes)) - 1) // 3)
    return f"{size_bytes / 1000**power:.1f} {' kMGT'[power]}B" if power else f"{size_bytes} B"


def _listed(numbers: Iterable[int]) -> str:
    return " ".join(map(str, numbers))


# What is to move.


@click.command("plan")
@click.option("--on/--off", "on", default=None, help="Switch the planner for the cluster; that outlasts restarts.")
@json_option
@target_options
def plan_command(on: bool | None, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show what the planner would do now, what waits, and why.

    \b
    shardraft plan
    shardraft plan --off

    The planner spreads replicas and leaders evenly, empties drained hosts and replaces dead ones. While it is off it
    begins none of that; moves that are under way go on.
    """

    async def look(router: Router) -> ClusterState:
        if on is not None:
            await router.admin.switch_planner(on=on)
        return await _state(router)

    state = with_router(target_of(endpoints, timeout_seconds), look)
    steps, switch = plan(state), "off" if state.is_off else "on"
    usable = {host for host, each in state.hosts.items() if each.answers and not each.drain}
    can_heal = all(len(shard.voters) > 2 and usable - {*shard.voters} for shard in state.shards)
    if as_json:
        values = [{**attrs.asdict(step), "action": step.action.value, "shard": step.shard or None} for step in steps]
        print_json({"planner": switch, "steward": state.steward or None, "can_heal": can_heal, "steps": values})
        return
    if state.is_off:
        print("the planner is off: it begins nothing until shardraft plan --on")
    else:
        print(f"the planner is on; {f'host {state.steward}' if state.steward else 'nobody'} carries out its steps")
    print("\n".join(map(describe, steps)) or "nothing to do: replicas and leaders are as even as they can be")
    if not can_heal:
        print("this cluster cannot heal: that takes three voters per shard and a free host (shardraft host --join)")


@click.command("drain")
@host_argument
@click.option("--undo", is_flag=True, help="Take the drain back: the host gets replicas again.")
@click.option("--no-wait", is_flag=True, help="Return once the cluster knows of the drain.")
@click.option(
    "--within",
    "within_seconds",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Give up watching after this long. The drain goes on.",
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

    A drain that would leave fewer than three living hosts is refused. After Ctrl-C the cluster goes on, and the same
    command watches again.
    """

    async def drain(router: Router) -> int:
        state = await _state(router)
        was_drained = _known(state, host).drain
        if undo:
            await router.admin.drain(host, undo=True)
            condition, line = "in use", "takes replicas again" if was_drained else "was not drained"
        else:
            if not was_drained:
                _check_drain(state, host)
                await router.admin.drain(host)
            condition, line = "draining", "is being drained (see shardraft plan)"
            if not no_wait:
                await _await_empty(router, host, within_seconds)
                condition = "drained"
                line = f"holds nothing any more: it can be stopped (shardraft member remove --host {host} forgets it)"
        print_done(json_of({"id": host, "state": condition}) if as_json else f"host {host} {line}")
        return 0

    return operate(target_of(**target), drain, f"see shardraft plan; shardraft drain {host} --undo takes it back")


def _known(state: ClusterState, host: HostId) -> HostState:
    if host not in state.hosts:
        raise InvalidArgument(f"there is no host {host} in this cluster: it has {_listed(state.hosts)}")
    return state.hosts[host]


def _check_drain(state: ClusterState, host: HostId) -> None:
    if not _held(state, host):
        return
    _check_planner(state)
    going = admitted_drains(state) | {host}
    left = [other for other in state.hosts if other not in going and not state.is_dead(other)]
    if len(left) < hosts_needed(state):
        raise Conflict(
            f"draining host {host} would leave {len(left)} living hosts, and shards need {hosts_needed(state)}: "
            "let another host join first"
        )


def _check_planner(state: ClusterState) -> None:
    if state.is_off:
        raise Conflict("the planner is off, so nothing would move: switch it on with shardraft plan --on")


async def _await_empty(router: Router, host: HostId, within_seconds: float | None) -> None:
    import trio

    began = time.monotonic()
    said: set[str] = set()
    held: set[ShardId] | None = None
    while True:
        state = await _state(router)
        # Until the last step of a change is committed, a later leader may still need the vote of the host that left.
        unsure = {shard.shard for shard in state.shards if not shard.is_committed}
        held = {shard.shard for shard in _held(state, host)} | (unsure if held is None else unsure & held)
        if not held or host not in state.hosts:
            return
        if not state.hosts[host].drain:
            raise Conflict(f"the drain of host {host} was taken back")
        _check_planner(state)
        lines = [f"host {host} still holds {len(held)} of {len(state.shards)} shards"]
        waits = [step for step in plan(state) if step.action is Action.WAIT]
        lines += [describe(step) for step in waits if step.shard in held or step.remove == (host,)]
        for line in lines:
            if line not in said:
                print(line, file=sys.stderr, flush=True)
        said.update(lines)
        if within_seconds is not None and time.monotonic() - began >= within_seconds:
            raise DeadlineExceeded(f"{lines[0]}; the drain goes on")
        await trio.sleep(LOOK_SECONDS)


def duration(text: str) -> float:
    """The type of an option that takes a time with units; in seconds."""
    parts = re.findall(_PART_OF_TIME, text) if re.fullmatch(f"(?:{_PART_OF_TIME})+", text) else []
    seconds = sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)
    if seconds < 1:
        raise click.BadParameter(f"{text!r} is no time of a second or more, such as 90s, 30m, 1h30m or 2d")
    return seconds


@click.command("away")
@host_argument
@click.option("--for", "seconds", type=duration, metavar="TIME", help="How long from now, such as 30m, 1h or 2d.")
@click.option("--undo", is_flag=True, help="The host is back: end its absence now.")
@json_option
@target_options
def away_command(host: HostId, seconds: float | None, undo: bool, as_json: bool, **target: Any) -> int:
    """Spare a host that is being serviced: it hands over its leaders, keeps its replicas, and is not replaced.

    \b
    shardraft away 2 --for 1h
    shardraft away 2 --undo

    It is refused if a shard would lose its majority with the hosts that are away or silent already.
    """
    if (seconds is None) != undo:
        raise click.UsageError("give either --for TIME or --undo")

    async def away(router: Router) -> int:
        state = await _state(router)
        if _known(state, host).answers and not undo:
            _check_majorities(state, host)
        await router.admin.away(host, seconds or 0)
        away_ms = round((seconds or 0) * 1000)
        line = "is not away" if undo else f"is away for {in_words(away_ms)}: until then it is not replaced"
        print_done(json_of({"id": host, "away_ms": away_ms}) if as_json else f"host {host} {line}")
        return 0

    return operate(target_of(**target), away, "see shardraft hosts")


def _check_majorities(state: ClusterState, host: HostId) -> None:
    absent = {host, *(other for other, each in state.hosts.items() if each.away_ms or not each.answers)}
    for shard in _held(state, host):
        left = {*shard.voters} - absent - {*shard.stopped}
        if 2 * len(left) <= len(shard.voters):
            raise Conflict(
                f"without host {host}, shard {shard.shard} would have {len(left)} of its {len(shard.voters)} voters, "
                "which is no majority (see shardraft hosts)"
            )
