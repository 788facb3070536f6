"""The health findings about learners. A learner that the client cannot reach is judged by its parents' reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Literal

import attrs

from shardraft.admin.learner_parts import DOWN, Part, parts_of
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX, ClusterView, LearnerView, Unreachable
from shardraft.reporting import counted
from shardraft.requests.admin import AT_QUOTA, ID_CONFLICT_REMEDY, ChildStatus, IdConflict, StatusReply, named
from shardraft.shards.parts import holds_shard
from shardraft.types import NO_HOST, HostId

LEARNER_AGE_SECONDS_MAX: Final = 30
"""A learner whose data may be older than this is reported as stale."""

_STALE_REMEDY: Final = (
    "find the slow or broken link with `shardraft tree`; "
    "if the learner's core is busy, start it with --processes on an empty data directory, as docs/learners.md describes"
)
_ORPHAN_REMEDY: Final = "start one of its parents, or correct its --parent; its log says why it cannot connect"
_DOWN_REMEDY: Final = "start it, or check the address that it advertises"
_PART_REMEDY: Final = "start that part, or find in the learner's log why it keeps exiting"
_SILENT_PART_REMEDY: Final = "restart the learner if that part hangs; otherwise open its port like those of the others"
_FIREWALL_REMEDY: Final = "nothing if it is behind a firewall; otherwise check it, and the address that it advertises"
_QUOTA_REMEDY: Final = "raise state_bytes_max under [limits] in the learner's --config file, and restart it"
_DISK_REMEDY: Final = (
    "free disk space on that machine, make its disk as large as the hosts', or repair the disk; "
    "the learner then resumes within minutes"
)


@attrs.frozen(slots=True)
class LearnerFinding:
    """A ``health.Finding`` about one learner."""

    host: HostId
    code: str
    reason: str
    remedy: str
    severity: Literal["degraded", "warning"] = "degraded"


def learner_findings(view: ClusterView) -> Iterator[LearnerFinding]:
    """Yield the findings about duplicate ids, and about learners that are paused, stale or unreachable."""
    yield from _id_conflicts(view)
    pause_reasons = {reply.host: reply.room.reason for reply in view.processes if is_paused(reply)}
    for learner in view.learners:
        if learner.host in pause_reasons:
            yield _paused(learner.host, pause_reasons[learner.host])
        elif staleness := _staleness(learner):
            remedy = _ORPHAN_REMEDY if learner.parent == NO_HOST else _STALE_REMEDY
            yield LearnerFinding(learner.host, "learner-stale", f"learner {learner.host} {staleness}", remedy)
    yield from _unreachable(view)
    for reports in _parents_reports(view).values():
        # A learner that advertises no address is never asked for its status, so it is not listed as unreachable.
        if not any(each.endpoint for each in reports) and (problem := _reported_problem(view, reports)):
            yield problem


def is_paused(reply: StatusReply) -> bool:
    """Returns whether a learner has stopped replicating for lack of space. Versions up to 0.4.0 never do."""
    return any(shard.following == "paused" for shard in reply.shards)


def firewalled_learners(view: ClusterView) -> set[HostId]:
    """Return the unreachable learners that are replicating, as far as their ancestors know."""
    return {finding.host for finding in _unreachable(view) if finding.severity == "warning"}


def _id_conflicts(view: ClusterView) -> Iterator[LearnerFinding]:
    endpoints: dict[HostId, set[str]] = {}
    for conflict in [*view.id_conflicts, *(each for reply in view.processes for each in reply.id_conflicts)]:
        endpoints.setdefault(conflict.host, set()).update(conflict.endpoints)
    for host in sorted(endpoints):
        reason = IdConflict(host, tuple(sorted(endpoints[host]))).describe()
        yield LearnerFinding(host, "learner-id-conflict", reason, ID_CONFLICT_REMEDY)


def _paused(host: HostId, cause: str) -> LearnerFinding:
    remedy = _QUOTA_REMEDY if cause.endswith(AT_QUOTA) else _DISK_REMEDY
    return LearnerFinding(host, "disk-space", f"learner {host} has paused replication, because {cause}", remedy)


def _staleness(learner: LearnerView) -> str:
    if learner.parent == NO_HOST:
        return "has no parent"
    if learner.lag_entries != 0 and (learner.age_seconds or 0) > LEARNER_AGE_SECONDS_MAX:
        return f"may be {learner.age_seconds:.0f} s behind"
    if learner.lag_entries and learner.age_seconds is None:
        return f"is {counted(learner.lag_entries, 'entry', 'entries')} behind, and its age is unknown"
    return ""


def _parents_reports(view: ClusterView) -> dict[HostId, list[ChildStatus]]:
    """Return what the reachable parents report about each child that has not answered itself."""
    answered = {reply.host for reply in view.processes}
    reports: dict[HostId, list[ChildStatus]] = {}
    for reply in view.processes:
        for child in reply.children:
            if child.host not in answered:
                reports.setdefault(child.host, []).append(child)
    return reports


def _unreachable(view: ClusterView) -> Iterator[LearnerFinding]:
    reports, listed = _parents_reports(view), view.listed_learners
    parents = {address.host: address.parent for address in view.learner_addresses if address.host in listed}
    parts = parts_of(view)
    answering = {parts[reply.host].learner for reply in view.processes if reply.host in parts}
    down = {host: part for host, part in parts.items() if part.state == DOWN}
    causes = {each.host: f" ({each})" for each in view.unreachable}
    yield from (_part_down(part, causes.get(host, "")) for host, part in down.items())
    for learner in view.unreachable:
        if not learner.is_learner or learner.host in down:
            continue
        if learner.host in parts and parts[learner.host].learner in answering:
            # A firewall around the learner would hide all its parts, and a parent notices a hung child only under load.
            reason = f"learner {learner.host} does not answer ({learner}), although another part does"
            yield LearnerFinding(learner.host, "learner-unreachable", reason, _SILENT_PART_REMEDY)
        elif learner.host in reports:
            yield _reported_problem(view, reports[learner.host]) or _warning(
                learner, "its parent reports it as current"
            )
        elif any(host in reports for host in _ancestors(learner.host, parents)):
            yield _warning(learner, f"it is connected to learner {parents[learner.host]}, and its lag is unknown")
        else:
            reason = f"learner {learner.host} is unreachable ({learner})"
            yield LearnerFinding(learner.host, "learner-unreachable", reason, _DOWN_REMEDY)


def _part_down(part: Part, cause: str) -> LearnerFinding:
    reason = f"learner {part.host} is down or cut off{cause}, so the learner lacks {named('shard', part.shards)}"
    return LearnerFinding(part.host, "learner-unreachable", reason, _PART_REMEDY)


def _ancestors(host: HostId, parents: dict[HostId, HostId]) -> set[HostId]:
    found: set[HostId] = set()
    while host in parents and parents[host] not in found:  # Reports from different times may form a loop.
        host = parents[host]
        found.add(host)
    return found


def _warning(learner: Unreachable, evidence: str) -> LearnerFinding:
    reason = f"learner {learner.host} is unreachable from here ({learner}); {evidence}"
    return LearnerFinding(learner.host, "learner-unreachable", reason, _FIREWALL_REMEDY, "warning")


def _reported_problem(view: ClusterView, reports: Sequence[ChildStatus]) -> LearnerFinding | None:
    """Return the problem that the parents of one learner report, or None if it keeps up with them."""
    host, parts = reports[0].host, reports[0].parts
    if cause := max(each.pause_reason for each in reports):
        return _paused(host, cause)
    held = {each.shard for each in view.shards if holds_shard(host, parts, view.shard_map, each.shard)}
    unfed = held.difference(*(held if each.shards is None else each.shards for each in reports))
    lag_entries = sum(each.lag_entries for each in reports)
    behind_seconds = max(each.behind_ms for each in reports) // 1000
    if unfed:
        problem = f"receives no entries of {named('shard', unfed)}"
    elif behind_seconds > LEARNER_AGE_SECONDS_MAX:
        problem = f"is at least {behind_seconds:,} s behind"
    elif lag_entries > IN_SYNC_LAG_ENTRIES_MAX * len(held):
        problem = f"is {lag_entries:,} entries behind"
    else:
        return None
    if not reports[0].endpoint:
        return LearnerFinding(
            host, "learner-stale", f"learner {host} {problem}, according to its parent", _STALE_REMEDY
        )
    reason = f"learner {host} is unreachable at {reports[0].endpoint}, and according to its parent it {problem}"
    return LearnerFinding(host, "learner-unreachable", reason, f"check that it is running, and {_STALE_REMEDY}")
