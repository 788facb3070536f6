"""Builds the status page's JSON, by rearranging the cluster view, the health verdict and the planner's results."""

from __future__ import annotations

from typing import Any

from shardraft.admin.contact import contact_of
from shardraft.admin.copies import copies_in, grouped_copies
from shardraft.admin.health.certificates import CallerCertificate
from shardraft.admin.health.slowness import slowness_codes
from shardraft.admin.health.verdict import health_of, needs_planner_state
from shardraft.admin.view import ClusterView, ShardView, change_of
from shardraft.gateway.ui.learners import learner_tree
from shardraft.gateway.ui.rates import Rates
from shardraft.placement.planner import Action, describe, plan
from shardraft.placement.reshaping import reasons_to_split, reshape_advice
from shardraft.placement.state import ClusterState
from shardraft.reporting import named
from shardraft.requests.admin import StatusReply
from shardraft.types import NO_HOST, Endpoint, HostId, ShardId, is_loopback


def overview_of(
    view: ClusterView, rates: Rates, state: ClusterState | None = None, certificate: CallerCertificate | None = None
) -> dict[str, Any]:
    """Return the part of the overview that every reader may see.

    None in the result means unknown. With ``state``, the health verdict includes the findings about splits.
    ``certificate`` is the gateway's own.
    """
    unjudged = contact_of(view).unjudged
    parents = {split.child: split.parent for split in view.shard_map.splits} if view.shard_map else {}
    return {
        "health": health_of(view, None, state if needs_planner_state(view) else None, certificate).as_value(),
        "is_local": all(is_loopback(Endpoint.of(each).host) for each in view.endpoints.values())
        and bool(view.endpoints),
        "hosts": _hosts(view, rates),
        "shards": [_shard(shard, rates, unjudged) | {"parent": parents.get(shard.shard)} for shard in view.shards],
        "copies": _copies(view),
        **learner_tree(view, {reply.host: _usage(reply, rates) for reply in view.processes}),
    }


def placement_of(state: ClusterState) -> dict[str, Any]:
    """Return the planner's part of the overview. Like ``shardraft plan``, it is only for administrators."""
    answering = {host for host, each in state.hosts.items() if each.answers}
    due = reasons_to_split(state, sorted(answering)) if state.is_reshaping else []
    return {
        "is_on": not state.is_off,
        "coordinator": state.steward or None,
        "steps": _steps(state),
        "is_reshaping": state.is_reshaping,
        "split_bytes": state.config.split_bytes,
        "advice": reshape_advice(state) or None,
        "splitting": [
            shard.shard for shard in state.shards if shard.is_splitting or shard.shard == state.unfinished_split
        ],
        "split_reasons": {shard.shard: reason for shard, reason in due},
        "load_window_seconds": state.config.load_window_ms / 1000,
        "loads": {shard.shard: shard.operations_per_second for shard in state.shards},
        "sizes": {shard.shard: shard.size_bytes for shard in state.shards if answering & set(shard.voters)},
        "draining": [host for host, each in state.hosts.items() if each.drain],
        "in_maintenance": [host for host, each in state.hosts.items() if each.away_ms],
    }


def _steps(state: ClusterState) -> list[dict[str, Any]]:
    """Return the planner's steps as lines of text. Shards that wait for the same reason share a line."""
    steps = []
    waiting: dict[str, list[ShardId]] = {}
    for step in plan(state):
        if step.action is Action.WAIT and step.shard:
            waiting.setdefault(step.reason, []).append(step.shard)
        else:
            steps.append({"is_waiting": step.action is Action.WAIT, "text": describe(step)})
    return steps + [{"is_waiting": True, "text": f"{named('shard', ids)}: {reason}"} for reason, ids in waiting.items()]


def _hosts(view: ClusterView, rates: Rates) -> list[dict[str, Any]]:
    endpoints = view.endpoints
    ids = {*endpoints, *(reply.host for reply in view.hosts), *(host for shard in view.shards for host in shard.hosts)}
    machines = view.machines
    hosts = {
        host: {
            "id": host,
            "endpoint": endpoints.get(host),
            "domain": machines[host].domain if host in machines else "",
            "machine": machines[host].name if host in machines else "",
            "is_reachable": False,
        }
        for host in sorted(ids)
    }
    details = {
        reply.host: {
            "is_reachable": True,
            "is_ready": reply.readiness.ready,
            "version": reply.version,
            "uptime_seconds": reply.uptime_ms // 1000,
            "free_bytes": reply.room.free_bytes,
            "slowness": slowness_codes(reply),
            **_usage(reply, rates),
        }
        for reply in view.hosts
    }
    return [fields | details.get(host, {}) for host, fields in hosts.items()]


def _copies(view: ClusterView) -> list[dict[str, Any]]:
    return [
        {
            "receiver": copy.receiver,
            "shards": shards,
            "progress": copy.progress_in_words(),
            "copied_bytes": copy.copied_bytes,
            "total_bytes": copy.total_bytes,
        }
        for copy, shards in grouped_copies(copies_in(view.processes))
    ]


def _usage(reply: StatusReply, rates: Rates) -> dict[str, float | None]:
    return {
        "cpu_percent": rates.cpu_percent.get(reply.host),
        "busy_percent": rates.busy_percent.get(reply.host),
        "memory_bytes": dict(reply.counters).get("process_resident_bytes"),
    }


def _shard(shard: ShardView, rates: Rates, unjudged: frozenset[HostId]) -> dict[str, Any]:
    return {
        "id": shard.shard,
        "leader": shard.leader or None,
        "replicas": {host: _replica_state(shard, host, unjudged) for host in sorted(shard.hosts)},
        "lags": shard.follower_lags,
        "writes": rates.writes.get(shard.shard),
        "change": change_of(shard),
    }


def _replica_state(shard: ShardView, host: HostId, unjudged: frozenset[HostId]) -> str:
    if host == shard.leader:
        return "leader"
    if host not in shard.voting:
        return "joining"
    if host in unjudged:
        return "unknown"
    if host in shard.missing:
        return "missing"
    if shard.leader == NO_HOST:
        return "unknown"
    return "follower" if host in shard.in_sync else "behind"
