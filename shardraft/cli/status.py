"""``shardraft status``: show the state of the hosts, shards and learners."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any

import click

from shardraft.admin.copies import copies_as_value, copies_in, copy_lines
from shardraft.admin.health.verdict import conflict_findings, describe_disk_status, domain_warnings
from shardraft.admin.redundancy import machine_losses_survived
from shardraft.admin.view import ClusterView, ShardView, change_of, level_in_words
from shardraft.cli.common.outages import why_unavailable
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.cli.tree import tree_as_value
from shardraft.levels import LEVEL_MIN
from shardraft.reporting import EXIT_UNAVAILABLE, counted, duration_in_words, size_in_words
from shardraft.requests import StatusReply
from shardraft.shards.lineage import NUMBERS_GAP
from shardraft.types import NO_HOST, HostId


@click.command("status")
@json_option
@target_options
def status_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> int:
    """Show the hosts with their version, build and readiness, the shards with their leaders and lag, and the learners.

    \b
    shardraft status
    shardraft status --json

    During a rolling upgrade, the feature level line names the hosts that keep the level from rising. A membership
    change in progress is shown with the hosts that are catching up (staging), or with the two sets of voters whose
    majorities both count (joint). The exit code is 3 when a shard has no reachable leader. For a verdict with
    remedies, see shardraft health.
    """
    view = with_router(
        target_of(endpoints, timeout_seconds), lambda router: router.admin.view(prove_ages=as_json), awaits="nothing"
    )
    tls = _tls_of(view.processes)
    if as_json:
        print_json({**as_value(view), "tree": tree_as_value(view), **({"tls": tls} if tls else {})})
    else:
        _print_tables(view)
        if tls:
            _print_tls(tls, view.processes)
        for warning in domain_warnings(view):
            print(f"warning: {warning.reason}", file=sys.stderr)
    if view.foreign_endpoints:
        others = ", ".join(view.foreign_endpoints)
        print(f"warning: the endpoints belong to different clusters: another answers at {others}", file=sys.stderr)
    outage = why_unavailable(view)
    if outage:
        print(f"error: {outage}", file=sys.stderr)
    return 0 if view.all_led else EXIT_UNAVAILABLE


def as_value(view: ClusterView) -> dict[str, Any]:
    """Return the hosts, shards and learners of ``view`` in the format of ``status --json``."""
    versions = _versions(view)
    return {
        "hosts": [_host_as_value(host, view) for host in view.hosts],
        "feature_level": {
            "in_use": view.level.in_use if view.hosts else None,
            "known": view.level.known if view.hosts else None,
            "required": LEVEL_MIN,
            "awaited": [{"id": host, "reason": reason} for host, reason in view.level.awaited],
        },
        "shards": [
            {
                "shard": shard.shard,
                "leader": shard.leader or None,
                "term": shard.term or None,
                "commit_index": shard.commit_index if shard.leader else None,
                "applied_index": shard.applied_index if shard.leader else None,
                "revision": shard.revision if shard.leader else None,
                "log_bytes": shard.log_bytes if shard.leader else None,
                "followers": [{"id": host, "lag_entries": entries} for host, entries in shard.follower_lags.items()],
                "missing": list(shard.missing),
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
            {
                "id": learner.host,
                "tier": learner.tier,
                "parent": learner.parent,
                "lag_entries": learner.lag_entries,
                "version": versions.get(learner.host),
            }
            for learner in view.learners
        ],
        "copies": copies_as_value(view.processes),
        "machine_losses_survived": machine_losses_survived(view),
        "unreachable": view.unreachable_as_value(),
    }


def _host_as_value(host: StatusReply, view: ClusterView) -> dict[str, Any]:
    return {
        "id": host.host,
        "version": host.version,
        "build": host.build or None,
        "ready": host.readiness.ready,
        "not_ready_reason": host.readiness.reason or None,
        "founding_conflict": host.readiness.conflict or None,
        "uptime_ms": host.uptime_ms,
        "leads": sum(shard.leader == host.host for shard in view.shards),
        "feature_level": host.level.known,
        "has_flushed_session_limits": all(shard.has_flushed_session_limits for shard in host.shards),
        "free_bytes": host.room.free_bytes,
        "refuses": host.room.refused.name.lower() if host.room.refused else None,
        "reason": host.room.reason or None,
    }


def _versions(view: ClusterView) -> dict[HostId, str]:
    return {reply.host: reply.version for reply in view.processes}


def _learner_rows(view: ClusterView) -> list[tuple[str, ...]]:
    versions = _versions(view)
    rows: list[tuple[str, ...]] = []
    for learner in view.learners:
        lag = "unknown" if learner.lag_entries is None else f"{learner.lag_entries:,}"
        version = versions.get(learner.host, "unknown")
        rows.append((str(learner.host), str(learner.tier), str(learner.parent or "none"), lag, version))
    return rows


def _host_rows(view: ClusterView) -> list[tuple[str, ...]]:
    leads = Counter(shard.leader for shard in view.shards)
    cells = {host.host: (str(leads[host.host]), *_host_cells(host)) for host in view.hosts}
    for each in view.unreachable:
        if each.host != NO_HOST and not each.is_learner:
            cells.setdefault(each.host, (*"???", "[red]unreachable[/red]", *"??"))
    return [(str(host), *cells[host]) for host in sorted(cells)]


def _host_cells(host: StatusReply) -> tuple[str, ...]:
    ready = "yes" if host.readiness.ready else "no"
    return host.version, host.build or "unknown", ready, duration_in_words(host.uptime_ms), _free(host)


def _shard_cells(shard: ShardView) -> tuple[str, ...]:
    voters = " ".join(map(str, shard.voters)) or "unknown"
    if shard.leader == NO_HOST:
        return str(shard.shard), "[red]none[/red]", voters, f"{shard.term:,}" if shard.term else "?", *"????", "unknown"
    behind = [
        f"{host}: " + ("unknown" if lag is None else "not working" if host in shard.missing else f"{lag:,}")
        for host, lag in shard.follower_lags.items()
        if lag != 0 or host in shard.missing
    ]
    numbers = [_shortened(number) for number in (shard.term, shard.commit_index, shard.applied_index, shard.revision)]
    log = size_in_words(shard.log_bytes)
    return str(shard.shard), str(shard.leader), voters, *numbers, log, ", ".join(behind) or "none"


def _shortened(number: int) -> str:
    """Format an index or revision. After a restore or a recovery these have 16 digits, of which only the last move."""
    return f"{number:,}" if number < NUMBERS_GAP else "..." + f"{number:,}"[-7:]


def _print_tables(view: ClusterView) -> None:
    from rich.text import Text

    from shardraft.cli.common.terminal import SafeConsole, print_table

    console = SafeConsole()
    print_table(console, ("host", "leads", "version", "build", "ready", "up", "free"), _host_rows(view))
    level = level_in_words(view.level) if view.hosts else "the feature level is unknown"
    console.print(f"{level}\n{_losses_in_words(view)}\n", highlight=False, soft_wrap=True)
    for host in view.hosts:
        if host.room.reason:
            console.print(f"{describe_disk_status(host)}\n", highlight=False, markup=False, soft_wrap=True)
    for reply in view.processes:
        if reply.readiness.reason:
            line = f"{'learner' if reply.tier else 'host'} {reply.host} is not ready: {reply.readiness.reason}\n"
            console.print(Text(line), soft_wrap=True)
    for finding in conflict_findings(view):
        console.print(Text.assemble(("founding conflict:", "red"), f" {finding.reason}\n"), soft_wrap=True)
    changes = [change_of(shard) for shard in view.shards]
    columns = ["shard", "leader", "voters", "term", "commit", "applied", "revision", "log", "behind"]
    shards = [(*_shard_cells(shard), *([change_of(shard)] if any(changes) else [])) for shard in view.shards]
    print_table(console, [*columns, *(["change"] if any(changes) else [])], shards)
    if any(max(shard.commit_index, shard.revision) >= NUMBERS_GAP for shard in view.shards):
        console.print("... marks the last digits of a long number; --json has all of them\n", highlight=False)
    if view.learners:
        print_table(console, ("learner", "tier", "parent", "entries behind", "version"), _learner_rows(view))
    for line in copy_lines(copies_in(view.processes)):
        console.print(Text(line), soft_wrap=True)
    for each in view.unreachable:
        # Bypass rich's markup, which would mistake an IPv6 address in brackets for a tag.
        console.print(Text.assemble(("unreachable", "red"), f" {each}"))


def _losses_in_words(view: ClusterView) -> str:
    losses = machine_losses_survived(view)
    if losses is None:
        return "the number of machines that can be lost is unknown, because a shard has no reachable leader"
    if not losses:
        return "no machine can be lost safely now: one loss can stop a shard"
    return f"any {counted(losses, 'machine')} can be lost now, and all shards stay available"


def _tls_of(replies: Sequence[StatusReply]) -> list[dict[str, int]]:
    """Return the certificate expiry and plain-text connection count of each host and learner that uses TLS."""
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


def _print_tls(hosts: Sequence[dict[str, int]], replies: Sequence[StatusReply]) -> None:

    from shardraft.cli.common.terminal import SafeConsole, print_table
    from shardraft.tls.credentials import date_of

    rows = [(str(host["id"]), date_of(host["certificate_ends"]), str(host["plain_connections"])) for host in hosts]
    print_table(SafeConsole(), ("host", "certificate ends", "plain connections"), rows)
    reasons = {reply.host: reply.certificate_warning for reply in replies}
    for host in hosts:
        if host["warning"]:
            print(f"warning: renew the certificate of host {host['id']}; {reasons[host['id']]}", file=sys.stderr)


def _free(host: StatusReply) -> str:
    return "unknown" if host.room.free_bytes is None else size_in_words(host.room.free_bytes)
