"""``shardraft health``: check a cluster, and print each problem with its remedy."""

from __future__ import annotations

import re
from collections.abc import Set
from typing import Final

import click

from shardraft.admin.health.causes import IN_A_DEPLOYMENT
from shardraft.admin.health.findings import Finding
from shardraft.admin.health.verdict import Health
from shardraft.admin.selection import Selection
from shardraft.cli.common.colour import BAD, COMMAND, GOOD, WARNING, print_coloured
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.selecting import host_or_domain
from shardraft.cli.common.target import is_dev_cluster, target_of, target_options, with_router
from shardraft.reporting import EXIT_REFUSED, EXIT_UNAVAILABLE, named
from shardraft.types import HostId
from shardraft_router import Router

_EXIT_CODES: Final = {"healthy": 0, "degraded": EXIT_REFUSED, "unavailable": EXIT_UNAVAILABLE}
_STYLES: Final = {
    r"\A(healthy|safe.*)": GOOD,
    r"\Adegraded|^- warning:": WARNING,
    r"\A(unavailable|not safe.*)": BAD,
    r"^  (remedy|in a deployment|procedure):": "bold",
    r"^ +shardraft .*": "cyan",
    **COMMAND,
}


@click.command("health")
@click.option(
    "--can-stop",
    type=host_or_domain,
    multiple=True,
    metavar="ID|DOMAIN|MACHINE",
    help="Check whether this host, or all hosts of this failure domain or machine, can be stopped now. Name a machine "
    "by its address, or as machine:ID. To check several together, repeat it or separate them with commas.",
)
@json_option
@target_options
def health_command(can_stop: Selection, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> int:
    """Check the cluster, and print a verdict with a reason and a remedy for each problem.

    \b
    shardraft health
    shardraft health --can-stop machine:2
    shardraft health --can-stop 1,4

    \b
    Exit codes:
      0  healthy, possibly with warnings
      1  degraded: every shard has a quorum, but something needs attention
      3  unavailable: a shard has no leader or no quorum, or cannot be judged from here

    Each finding ends with its code. "shardraft help docs/troubleshooting/findings.md#CODE" explains that code. In a
    remedy, prod stands for the directory of your deployment, and you fill in the words in capitals.

    With --can-stop the exit code is 0 if every shard of those hosts keeps a quorum of up-to-date voters without all of
    them, and 1 if not or if that is unknown. The check reserves nothing, so stop no other host meanwhile.
    An id names one process. Before you stop a service that has --processes, check machine:ID.

    --can-stop counts a host in maintenance mode as long as that host still runs.
    """
    target = target_of(endpoints, timeout_seconds)

    async def check(router: Router) -> tuple[Health, bool, set[HostId]]:
        health, core = await router.admin.health(can_stop=can_stop or None), router._driver.core
        return health, is_dev_cluster(target, core.shard_map), {each.host for each in core.learners}

    health, is_dev, learners = with_router(target, check, awaits="nothing")
    if as_json:
        print_json(health.as_value())
    else:
        print_coloured("\n".join(_lines_of(health, is_dev=is_dev, learners=learners)), _STYLES)
    if health.can_stop is not None:
        return 0 if health.can_stop.safe else EXIT_REFUSED
    return _EXIT_CODES[health.verdict]


def _lines_of(health: Health, *, is_dev: bool = False, learners: Set[HostId] = frozenset()) -> list[str]:
    stop = health.can_stop
    stopping = set(stop.hosts if stop else ())
    kinds = {"host": stopping - learners, "learner": stopping & learners}
    hosts = " and ".join(named(noun, ids) for noun, ids in kinds.items() if ids) or "these hosts"
    lines = [health.verdict if stop is None else f"{'safe' if stop.safe else 'not safe'} to stop {hosts}"]
    previous_remedy = ""
    for finding in (stop or health).findings:
        label = "warning: " if finding.severity == "warning" else ""
        lines.append(f"- {label}{finding.reason} [{finding.code}]")
        lines += ["  remedy: as above"] if finding.remedy == previous_remedy else _remedy_lines(finding, is_dev)
        previous_remedy = finding.remedy
    return lines


def _remedy_lines(finding: Finding, is_dev: bool) -> list[str]:
    steps, _, deployment_steps = finding.remedy.partition(f". {IN_A_DEPLOYMENT}")
    procedure = finding.page and f"shardraft help {finding.page}"
    parts = {"remedy": steps, "in a deployment": "" if is_dev else deployment_steps, "procedure": procedure}
    return [line for label, text in parts.items() if text for line in _step_lines(label, text)]


def _step_lines(label: str, text: str) -> list[str]:
    """Give each of several commands its own line, without the backticks that a shell would interpret."""
    introduction, *rest = re.split(r"`(shardraft [^`]+)`", text)
    commands, continuations = rest[::2], rest[1::2]
    if len(commands) <= 1:
        return [f"  {label}: {text}"]
    lines = [f"  {label}: {introduction}".rstrip()]
    for command, continuation in zip(commands, continuations, strict=True):
        lines.append(f"      {command}")
        words = continuation.lstrip(",;. ").rstrip()
        if words not in ("", "and"):
            lines.append(f"    {words}")
    return lines
