"""``shardraft status``: what the cluster is doing."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from shardraft.admin.view import ClusterView, ShardView, StagingView, level_in_words, view_of
from shardraft.cli.common import print_json, target_of, target_options, with_router
from shardraft.cli.explaining import what_is_missing
from shardraft.cli.tree import tree_as_value
from shardraft.reporting import EXIT_UNAVAILABLE, line_of
from shardraft.requests import StatusReply
from shardraft.types import NO_HOST, HostId

if TYPE_CHECKING:
    from shardraft_router import HostUnreachable


@click.command("status")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@target_options
def status_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> int:
    """Show the shards with their leaders, voters, terms and indexes, and the learners with tier and lag.

    \b
    shardraft status
    shardraft status --json

    The feature level says what all voter hosts understand; while they are upgraded, it says who keeps it from rising.
    A host that has little room is shown with what it refuses, and why.
    A change of voters that is under way is shown with the hosts that are catching up (staging), or the two sets of
    voters whose majorities both count (joint). The exit code is 3 when a shard has no leader that can be
    reached.
    """
    answers = with_router(target_of(endpoints, timeout_seconds), lambda router: router.status(prove_ages=as_json))
    replies = [answer for answer in answers if isinstance(answer, StatusReply)]
    silent = [answer for answer in answers if not isinstance(answer, StatusReply)]
    view = view_of(replies)
    tls = _tls_of(replies)
    if as_json:
        print_json({**as_value(view, silent), "tree": tree_as_value(replies), **({"tls": tls} if tls else {})})
    else:
        _print_tables(view, silent)
        if tls:
            _print_tls(tls)
    missing = what_is_missing(answers)
    if missing:
        print(f"error: {missing}", file=sys.stderr)
    return 0 if view.all_led else EXIT_UNAVAILABLE


def as_value(view: ClusterView, silent: Sequence[HostUnreachable]) -> dict[str, Any]:
    """The status as JSON."""
    return {
        "hosts": [
            {
                "id": host.host,
                "version": host.version,
                "uptime_ms": host.uptime_ms,
                "leads": sum(shard.leader == host.host for shard in view.shards),
                "feature_level": host.level.known,
                "free_bytes": host.room.free_bytes,
                "refuses": host.room.refused.name.lower() if host.room.refused else None,
                "reason": host.room.reason or None,
            }
            for host in view.hosts
        ],
        "feature_level": {
            "in_use": view.level.in_use,
            "known": view.level.known,
            "awaited": [{"id": host, "reason": reason} for host, reason in view.level.awaited],
        },
        "shards": [
            {
                "shard": shard.shard,
                "leader": shard.leader or None,
                "term": shard.term,
                "commit_index": shard.commit_index,
                "applied_index": shard.applied_index,
                "revision": shard.revision,
                "log_bytes": shard.log_bytes,
                "followers": [{"id": host, "lag_entries": entries} for host, entries in shard.behind],
                "voters": list(shard.voters),
                "voters_outgoing": list(shard.voters_outgoing),
                "staging": [
                    {"id": each.host, "lag_entries": each.lag_entries, "copying": each.copying}
                    for each in shard.staging
                ],
                "leaving": list(shard.leaving),
            }
            for shard in view.shards
        ],
        "learners": [
            {"id": learner.host, "tier": learner.tier, "parent": learner.parent, "lag_entries": learner.lag_entries}
            for learner in view.learners
        ],
        "unreachable": [{"endpoint": each.endpoint, "reason": line_of(each.error)} for each in silent],
    }


def _print_tables(view: ClusterView, silent: Sequence[HostUnreachable]) -> None:
    from rich.console import Console
    from rich.text import Text

    from shardraft.cli.terminal import print_table

    console = Console()
    leads = Counter(shard.leader for shard in view.shards)
    hosts = [
        (str(host.host), str(leads[host.host]), host.version, _duration(host.uptime_ms), _free(host))
        for host in view.hosts
    ]
    print_table(console, ("host", "leads", "version", "up", "free"), hosts)
    console.print(f"{level_in_words(view.level)}\n", highlight=False, soft_wrap=True)
    for host in view.hosts:
        if host.room.reason:
            console.print(f"{room_in_words(host)}\n", highlight=False, markup=False, soft_wrap=True)
    changes = [change_of(shard) for shard in view.shards]
    columns = ["shard", "leader", "voters", "term", "commit", "applied", "revision", "log", "behind"]
    shards = []
    for shard in view.shards:
        leader = str(shard.leader) if shard.leader != NO_HOST else "[red]none[/red]"
        behind = ", ".join(f"{host}: {entries:,}" for host, entries in shard.behind if entries) or "none"
        numbers = (shard.term, shard.commit_index, shard.applied_index, shard.revision)
        cells = [f"{number:,}" for number in numbers]
        voters = " ".join(map(str, shard.voters)) or "unknown"
        log = f"{shard.log_bytes / 1e6:.1f} MB"
        change = [change_of(shard)] if any(changes) else []
        shards.append((str(shard.shard), leader, voters, *cells, log, behind, *change))
    print_table(console, [*columns, *(["change"] if any(changes) else [])], shards)
    if view.learners:
        learners = []
        for learner in view.learners:
            lag = "unknown" if learner.lag_entries is None else f"{learner.lag_entries:,}"
            learners.append((str(learner.host), str(learner.tier), str(learner.parent), lag))
        print_table(console, ("learner", "tier", "parent", "entries behind"), learners)
    for each in silent:
        # Not as markup: an IPv6 address in brackets would look like some.
        console.print(Text.assemble(("unreachable", "red"), f" {each.endpoint}: {line_of(each.error)}"))


def _tls_of(replies: Sequence[StatusReply]) -> list[dict[str, int]]:
    """Of each host and learner that has certificates."""
    counters = {reply.host: dict(reply.counters) for reply in replies}
    return [
        {
            "id": host,
            "certificate_ends": named["certificate_end_timestamp_seconds"],
            "warning": bool(named["certificate_warning"]),
            "plain_connections": named["plain_connections"],
        }
        for host, named in sorted(counters.items())
        if "plain_connections" in named
    ]


def _print_tls(hosts: Sequence[dict[str, int]]) -> None:
    from rich.console import Console

    from shardraft.cli.terminal import print_table
    from shardraft.tls.credentials import date_of

    rows = [(str(host["id"]), date_of(host["certificate_ends"]), str(host["plain_connections"])) for host in hosts]
    print_table(Console(), ("host", "certificate ends", "plain connections"), rows)
    for host in hosts:
        if host["warning"]:
            print(f"warning: renew the certificate of host {host['id']}; its log says why", file=sys.stderr)


def room_in_words(host: StatusReply) -> str:
    """Why a host has little room, and what comes of it."""
    refused = f"; it refuses {host.room.refused.name.lower()} where no other host can lead" if host.room.refused else ""
    return f"host {host.host} has little room: {host.room.reason}{refused}"


def _free(host: StatusReply) -> str:
    return "unknown" if host.room.free_bytes is None else f"{host.room.free_bytes / 1e9:,.1f} GB"


def change_of(shard: ShardView) -> str:
    """The change of voters that is under way, in words; empty when there is none."""
    if shard.voters_outgoing:
        return f"joint: {_numbers(shard.voters_outgoing)} -> {_numbers(shard.voters)}"
    parts = [f"staging {staging_in_words(each)}" for each in shard.staging]
    if shard.leaving:
        parts.append(f"then {_numbers(shard.leaving)} leaves")
    return ", ".join(parts)


def staging_in_words(staging: StagingView) -> str:
    """A host that is catching up, and how far it is."""
    if staging.copying:
        return f"{staging.host} (gets a full copy)"
    lag = "unknown" if staging.lag_entries is None else f"{staging.lag_entries:,}"
    return f"{staging.host} ({lag} behind)"


def _numbers(hosts: Sequence[HostId]) -> str:
    return " ".join(map(str, hosts))


def _duration(milliseconds: int) -> str:
    seconds = milliseconds // 1000
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"
