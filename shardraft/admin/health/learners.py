"""The health findings about learners. A learner that the client cannot reach is judged by its parents' reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from shardraft.admin.copies import Copy, copies_in, with_copies
from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.admin.learner_parts import DOWN, Part, learner_of, parts_of
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX, ClusterView, LearnerView, Unreachable, learner_view
from shardraft.reporting import counted, named
from shardraft.requests.admin import AT_QUOTA, CATCHING_UP, ChildStatus, IdConflict, StatusReply
from shardraft.shards.parts import holds_shard
from shardraft.types import NO_HOST, HostId

LEARNER_AGE_SECONDS_MAX: Final = 30
"""A learner whose data may be older than this is reported as stale."""
LEARNER_SILENCE_MS_MAX: Final = 3000
"""A learner that has not responded to its parents for longer counts as hung, and not as slow."""


def learner_findings(view: ClusterView) -> Iterator[Finding]:
    """Yield the findings about duplicate ids, and about learners that are paused, stale, cut off or unreachable."""
    yield from _id_conflicts(view)
    pause_reasons = {reply.host: reply.room.reason for reply in view.processes if is_paused(reply)}
    cut_off = {reply.host for reply in view.processes if dict(reply.counters).get("tree_has_substitute_parent")}
    replies = {reply.host: reply for reply in view.processes}
    copies = copies_in(view.processes)
    for learner in _on_led_shards(view):
        if learner.host in pause_reasons:
            yield _paused(learner.host, pause_reasons[learner.host])
        elif staleness := _staleness(learner):
            own = [each for each in copies if each.host == learner.host]
            yield _stale(learner, staleness, own, replies[learner.host])
        if learner.host in cut_off and learner.parent != NO_HOST:
            reason = (
                f"learner {learner.host} has a substitute parent, because its parents and the voters cannot feed it"
            )
            yield finding_of("warning", "learner-cut-off", Cause.SUBSTITUTE_PARENT, reason, [learner.host])
    lost = _lost_undeclared(view)
    for finding in (*_unreachable(view), *_unadvertised(view)):
        # An undeclared learner has no finding once it has left the tree, and leaving must not improve the verdict.
        yield attrs.evolve(finding, severity="warning") if finding.hosts[0] in lost else finding


def _on_led_shards(view: ClusterView) -> Iterator[LearnerView]:
    """Yield each learner with the lag and the age of only those shards that have a leader.

    Only a leader proves that data is fresh, so the other shards age on every learner. They have findings of their own.
    """
    led = [shard for shard in view.shards if shard.leader != NO_HOST]
    leaderless = {shard.shard for shard in view.shards if shard.leader == NO_HOST}
    for reply in view.processes:
        if reply.tier:
            replicas = tuple(each for each in reply.shards if each.shard not in leaderless)
            yield learner_view(attrs.evolve(reply, shards=replicas), led, view.shard_map)


def _unadvertised(view: ClusterView) -> Iterator[Finding]:
    for reports in _parents_reports(view).values():
        # A learner that advertises no address is never asked for its status, so it is not listed as unreachable.
        if not any(each.endpoint for each in reports) and (problem := _reported_problem(view, reports)):
            yield problem


def is_paused(reply: StatusReply) -> bool:
    """Returns whether a learner has stopped replicating for lack of space."""
    return any(shard.following == "paused" for shard in reply.shards)


def firewalled_learners(view: ClusterView) -> set[HostId]:
    """Return the unreachable learners that are replicating, as far as their ancestors know."""
    return {finding.hosts[0] for finding in _unreachable(view) if finding.severity == "warning"}


def _lost_undeclared(view: ClusterView) -> set[HostId]:
    """Return the processes of undeclared learners that are dead or hung. One that only a parent reaches is alive."""
    parts, reports = parts_of(view), _parents_reports(view)
    answered = {reply.host for reply in view.processes}
    answering = {learner_of(host, parts) for host in answered}
    lost = {*parts, *reports, *(each.host for each in view.unreachable if each.is_learner)} - answered
    for host, of_host in reports.items():
        # A firewall would hide all parts of a learner.
        if learner_of(host, parts) not in answering and not _is_silent(of_host):
            lost.remove(host)
    expected = set(view.expected_learners)
    return {host for host in lost if expected.isdisjoint((host, learner_of(host, parts)))}


def _is_silent(reports: Sequence[ChildStatus]) -> bool:
    return max(each.silent_ms for each in reports) > LEARNER_SILENCE_MS_MAX


def _id_conflicts(view: ClusterView) -> Iterator[Finding]:
    endpoints: dict[HostId, set[str]] = {}
    for conflict in [*view.id_conflicts, *(each for reply in view.processes for each in reply.id_conflicts)]:
        endpoints.setdefault(conflict.host, set()).update(conflict.endpoints)
    for host in sorted(endpoints):
        reason = IdConflict(host, tuple(sorted(endpoints[host]))).describe()
        yield finding_of("degraded", "learner-id-conflict", Cause.SAME_ID, reason, [host])


def _paused(host: HostId, pause_reason: str) -> Finding:
    cause = Cause.LEARNER_AT_QUOTA if pause_reason.endswith(AT_QUOTA) else Cause.LEARNER_DISK_FULL
    reason = f"learner {host} has paused replication, because {pause_reason}"
    return finding_of("degraded", "disk-space", cause, reason, [host])


def _stale(learner: LearnerView, staleness: str, copies: Sequence[Copy], reply: StatusReply) -> Finding:
    cause, is_starting = Cause.LEARNER_SLOW, reply.readiness.code == CATCHING_UP
    if learner.parent == NO_HOST:
        cause = Cause.NO_PARENT
    elif is_starting and any(not shard.applied_index for shard in reply.shards):
        # A repeated snapshot may mean that the learner is too slow, but the first one does not.
        cause = Cause.LEARNER_COPYING
        is_advancing = any(each.is_advancing for each in copies)
        staleness = "has not finished its first copy" + (", which is advancing" if is_advancing else "")
    elif is_starting and not copies:
        # A first copy ends with the parent's log, and consists only of the log if that was never compacted.
        cause = Cause.LEARNER_COPYING
        staleness = f"is catching up from its parent's log: it {staleness}"
    reason = with_copies(f"learner {learner.host} {staleness}", copies)
    return finding_of("degraded", "learner-stale", cause, reason, [learner.host])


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


def _unreachable(view: ClusterView) -> Iterator[Finding]:
    reports, listed = _parents_reports(view), view.listed_learners
    parents = {address.host: address.parent for address in view.learner_addresses if address.host in listed}
    parts = parts_of(view)
    answering = {parts[reply.host].learner for reply in view.processes if reply.host in parts}
    down = {host: part for host, part in parts.items() if part.state == DOWN}
    errors = {each.host: f" ({each})" for each in view.unreachable}
    yield from (_part_down(part, errors.get(host, "")) for host, part in down.items())
    for learner in view.unreachable:
        if not learner.is_learner or learner.host in down:
            continue
        if learner.host in parts and parts[learner.host].learner in answering:
            # A firewall around the learner would hide all its parts, and a parent notices a hung child only under load.
            reason = f"learner {learner.host} does not answer ({learner}), although another part does"
            yield finding_of("degraded", "learner-unreachable", Cause.PART_SILENT, reason, [learner.host])
        elif learner.host in reports:
            yield _reported_problem(view, reports[learner.host]) or _warning(
                learner, "its parent reports it as current"
            )
        elif any(host in reports for host in _ancestors(learner.host, parents)):
            yield _warning(learner, f"it is connected to learner {parents[learner.host]}, and its lag is unknown")
        else:
            reason = f"learner {learner.host} is unreachable ({learner})"
            yield finding_of("degraded", "learner-unreachable", Cause.LEARNER_DOWN, reason, [learner.host])


def _part_down(part: Part, error: str) -> Finding:
    reason = f"learner {part.host} is down or cut off{error}, so the learner lacks {named('shard', part.shards)}"
    return finding_of("degraded", "learner-unreachable", Cause.PART_DOWN, reason, [part.host])


def _ancestors(host: HostId, parents: dict[HostId, HostId]) -> set[HostId]:
    found: set[HostId] = set()
    while host in parents and parents[host] not in found:  # Reports from different times may form a loop.
        host = parents[host]
        found.add(host)
    return found


def _warning(learner: Unreachable, evidence: str) -> Finding:
    reason = f"learner {learner.host} is unreachable from here ({learner}); {evidence}"
    return finding_of("warning", "learner-unreachable", Cause.LEARNER_HIDDEN, reason, [learner.host])


def _reported_problem(view: ClusterView, reports: Sequence[ChildStatus]) -> Finding | None:
    """Return the problem that the parents of one learner report, or None if it keeps up with them."""
    host, parts = reports[0].host, reports[0].parts
    if pause_reason := max(each.pause_reason for each in reports):
        return _paused(host, pause_reason)
    held = {each.shard for each in view.shards if holds_shard(host, parts, view.shard_map, each.shard)}
    unfed = held.difference(*(held if each.shards is None else each.shards for each in reports))
    # If all voters of a shard are down, no parent can feed it.
    unfed -= {each.shard for each in view.shards if each.leader == NO_HOST}
    lag_entries = sum(each.lag_entries for each in reports)
    behind_seconds = max(each.behind_ms for each in reports) // 1000
    if unfed:
        problem = f"receives no entries of {named('shard', unfed)}"
    elif behind_seconds > LEARNER_AGE_SECONDS_MAX:
        problem = f"is at least {behind_seconds:,} s behind"
    elif lag_entries > IN_SYNC_LAG_ENTRIES_MAX * len(held):
        problem = f"is {lag_entries:,} entries behind"
    elif _is_silent(reports):
        problem = "has stopped acknowledging entries"
    else:
        return None
    copies = [each for each in copies_in(view.processes) if each.host == host]
    is_advancing = any(each.is_advancing for each in copies)
    if not reports[0].endpoint:
        reason = f"learner {host} {problem}, according to its parent"
        cause = Cause.LEARNER_COPYING if is_advancing else Cause.LEARNER_SLOW
        return finding_of("degraded", "learner-stale", cause, with_copies(reason, copies), [host])
    reason = f"learner {host} is unreachable at {reports[0].endpoint}, and according to its parent it {problem}"
    cause = Cause.LEARNER_COPYING if is_advancing else Cause.LEARNER_SILENT
    return finding_of("degraded", "learner-unreachable", cause, with_copies(reason, copies), [host])
