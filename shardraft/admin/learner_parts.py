"""Presents the parts of a divided learner as one learner, and finds the parts that are missing.

The cluster keeps no list of parts. But each part announces the number of parts, so one part reveals all the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

import attrs

from shardraft.admin.view import ClusterView, Edge
from shardraft.reporting import named
from shardraft.shards.parts import holds_shard, learner_id, part_ids
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft.admin.health.verdict import Finding

DOWN: Final = "down"
"""The state of a part that does not answer, and that no parent feeds."""
DESCRIBED_PARTS_MAX: Final = 3
"""A finding describes this many parts of its learner, and only names the others."""
_CODES_OF_WHOLE_LEARNERS: Final = ("learner-id-conflict", "learner-stranded")
_STREAMING: Final = "streaming"
_WORST_STATES_FIRST: Final = ("diverged", "stranded", "unreachable", "paused", "copying", "searching", "attaching")

Figure = TypeVar("Figure", int, float)


@attrs.frozen(slots=True)
class Part:
    """One part of a divided learner. ``state`` is ``DOWN``, or the worst state of its edges; empty if unknown."""

    host: HostId
    learner: HostId
    shards: tuple[ShardId, ...]
    state: str

    @property
    def has_problem(self) -> bool:
        return self.state not in ("", _STREAMING, "not advertised")


def parts_of(view: ClusterView) -> dict[HostId, Part]:
    """Return all parts of the divided learners in ``view`` by id, including the parts that nobody reports."""
    announced = [(child.host, child.parts) for reply in view.processes for child in reply.children]
    announced += [(reply.host, reply.parts) for reply in view.processes]
    counts = {learner_id(host, parts): parts for host, parts in announced if parts}
    states: dict[HostId, list[str]] = {host: [] for host in view.listed_learners}
    for edge in view.edges:
        states.setdefault(edge.child, []).append(edge.state)
    # These ids belong to other processes, whatever a part claims.
    undivided = {reply.host for reply in view.processes if not reply.parts}
    return {
        host: Part(
            host,
            learner,
            tuple(each.shard for each in view.shards if holds_shard(host, count, view.shard_map, each.shard)),
            _worst_state(states[host]) if host in states else DOWN,
        )
        for learner, count in sorted(counts.items())
        for host in part_ids(learner, count)
        if host not in undivided
    }


def parts_as_value(view: ClusterView) -> list[dict[str, object]]:
    """Return all parts as JSON values."""
    return [
        {"id": part.host, "learner": part.learner, "shards": list(part.shards), "state": part.state or None}
        for part in parts_of(view).values()
    ]


def learner_of(host: HostId, parts: Mapping[HostId, Part]) -> HostId:
    """Return the id of the learner that ``host`` is a part of, or else ``host`` itself."""
    return parts[host].learner if host in parts else host


def parts_by_learner(parts: Mapping[HostId, Part]) -> dict[HostId, list[Part]]:
    learners: dict[HostId, list[Part]] = {}
    for part in parts.values():
        learners.setdefault(part.learner, []).append(part)
    return learners


def describe_problems(parts: Sequence[Part]) -> str:
    """Name the parts that do not replicate, as in "part 1101 down, parts 2101, 3101 paused". Empty if all do."""
    hosts: dict[str, list[HostId]] = {}
    for part in parts:
        if part.has_problem:
            hosts.setdefault(part.state, []).append(part.host)
    return ", ".join(f"{named('part', ids)} {state}" for state, ids in hosts.items())


def total(figures: Iterable[Figure | None]) -> Figure | None:
    """Return the sum of the parts' figures, or None if any is unknown."""
    listed = list(figures)
    return None if None in listed else sum(each for each in listed if each is not None)


def highest(figures: Iterable[Figure | None]) -> Figure | None:
    """Return the highest of the parts' figures, or None if any is unknown."""
    listed = list(figures)
    return None if None in listed else max(each for each in listed if each is not None)


def joined_edges(view: ClusterView, parts: Mapping[HostId, Part]) -> list[Edge]:
    """Return the edges of the read tree between whole learners, each under the id of its learner."""
    groups: dict[tuple[HostId | None, HostId], list[Edge]] = {}
    for edge in sorted(view.edges, key=lambda each: each.child):
        parent = None if edge.parent is None else learner_of(edge.parent, parts)
        groups.setdefault((parent, learner_of(edge.child, parts)), []).append(edge)
    joined = [
        Edge(
            parent,
            child,
            edges[0].endpoint,
            max(edge.tier for edge in edges),
            tuple(sorted({shard for edge in edges for shard in edge.shards})),
            _worst_state([edge.state for edge in edges]),
            _joined_lag(edges),
            highest(edge.age_seconds for edge in edges),
        )
        for (parent, child), edges in groups.items()
    ]
    return sorted(joined, key=lambda edge: (edge.tier, edge.child, edge.shards))


def _joined_lag(edges: Sequence[Edge]) -> int | None:
    """Return the lag of the parts' ``edges``. It is unknown if some parts have reported their shards and others not."""
    is_mixed = len({bool(edge.shards) for edge in edges}) > 1
    return None if is_mixed else total(edge.lag_entries for edge in edges)


def _worst_state(states: Sequence[str]) -> str:
    unusual = [state for state in (*_WORST_STATES_FIRST, *states) if state in states and state != _STREAMING]
    return next(iter([*unusual, *states]), "")


def joined_findings(findings: Sequence[Finding], view: ClusterView) -> list[Finding]:
    """Return ``findings``, with one finding for each problem of a divided learner in place of one for each part."""
    parts = parts_of(view)
    groups: dict[object, list[Finding]] = {}
    for position, finding in enumerate(findings):
        part = _subject(finding, parts)
        # A joined finding has one remedy, so parts that need different remedies stay apart.
        key = position if part is None else (part.learner, finding.severity, finding.code, finding.remedy)
        groups.setdefault(key, []).append(finding)
    return [_joined_finding(group, parts) for group in groups.values()]


def _subject(finding: Finding, parts: Mapping[HostId, Part]) -> Part | None:
    """Return the part that ``finding`` is about, or None if it is about anything else."""
    is_about_one_process = len(finding.hosts) == 1 and finding.code not in _CODES_OF_WHOLE_LEARNERS
    return parts.get(finding.hosts[0]) if is_about_one_process else None


def _joined_finding(group: Sequence[Finding], parts: Mapping[HostId, Part]) -> Finding:
    part = _subject(group[0], parts)
    if part is None:
        return group[0]
    hosts = [finding.hosts[0] for finding in group]
    reasons = [
        each.reason.replace(f"learner {each.hosts[0]}", f"part {each.hosts[0]}", 1)
        for each in group[:DESCRIBED_PARTS_MAX]
    ]
    if others := hosts[DESCRIBED_PARTS_MAX:]:
        reasons.append(f"likewise {named('part', others)}")
    return attrs.evolve(
        group[0],
        reason=f"learner {part.learner}: {'; '.join(reasons)}",
        hosts=tuple(sorted(set(hosts))),
        shards=tuple(sorted({shard for finding in group for shard in finding.shards})),
    )
