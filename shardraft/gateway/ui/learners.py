"""The learner tree in the status page's JSON. The parts of a divided learner appear as one learner."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import attrs

from shardraft.admin.learner_parts import (
    Part,
    describe_problems,
    highest,
    joined_edges,
    learner_of,
    parts_by_learner,
    parts_of,
    total,
)
from shardraft.admin.view import ClusterView
from shardraft.types import HostId

Figures: TypeAlias = dict[str, float | None]


def learner_tree(view: ClusterView, usage: Mapping[HostId, Figures]) -> dict[str, Any]:
    """Return the learners and the edges between them. ``usage`` has the CPU and memory use of each process."""
    parts = parts_of(view)
    edges = [attrs.asdict(edge, recurse=False) | {"shards": len(edge.shards)} for edge in joined_edges(view, parts)]
    return {
        "learners": _learners(view, usage, parts),
        "edges": edges,
        "missing_learners": view.missing_learners if view.processes else [],
        "departed_learners": view.departed_learners,
    }


def _learners(view: ClusterView, usage: Mapping[HostId, Figures], parts: dict[HostId, Part]) -> list[dict[str, Any]]:
    tiers: dict[HostId, int | None] = {
        learner_of(each.host, parts): None for each in view.unreachable if each.is_learner
    }
    # The edges are sorted by tier, so a learner gets the highest tier of its parts.
    tiers |= {learner_of(edge.child, parts): edge.tier for edge in view.edges}
    answered = {
        each.host: {"lag_entries": each.lag_entries, "age_seconds": each.age_seconds, **usage[each.host]}
        for each in view.learners
    }
    divided = parts_by_learner(parts)
    learners = []
    for learner, tier in sorted(tiers.items()):
        own = divided.get(learner, [])
        hosts = [part.host for part in own]
        figures = [answered.get(host, {}) for host in hosts or [learner]]
        fields = {"id": learner, "tier": tier, "parts": hosts, "part_problems": describe_problems(own)}
        learners.append(fields | {"is_reachable": any(figures)} | (_joined(figures) if any(figures) else {}))
    return learners


def _joined(parts: list[Figures]) -> Figures:
    """Return the figures of a whole learner. Each is unknown if any part has not reported it."""
    sums = {name: total(part.get(name) for part in parts) for name in ("lag_entries", "cpu_percent", "memory_bytes")}
    return sums | {name: highest(part.get(name) for part in parts) for name in ("age_seconds", "busy_percent")}
