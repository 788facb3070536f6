"""The findings of ``health --can-stop`` (docs/protocol/health.md, "Stopping a host")."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from shardraft.admin.availability import Condition, Need
from shardraft.admin.health.causes import Cause
from shardraft.admin.health.diagnosis import Diagnosis, grouped
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.admin.health.quorums import (
    addresses_unreachable,
    cluster_unreachable,
    leaderless_findings,
    unjudged_shards,
)
from shardraft.admin.procedure import listed
from shardraft.admin.redundancy import has_enough_hosts
from shardraft.admin.view import ClusterView, ShardView
from shardraft.reporting import named
from shardraft.shards.machines import MACHINE_PREFIX
from shardraft.shards.parts import ID_STEP
from shardraft.types import NO_HOST, HostId


def obstacles_to_stop(diagnosis: Diagnosis, stopping: set[HostId]) -> Iterator[Finding]:
    """Yield the reasons why it is not safe to stop these hosts together."""
    view, availability = diagnosis.view, diagnosis.availability
    if not view.hosts or not view.shards:
        yield cluster_unreachable(view)
        return
    if view.address_problem:
        yield addresses_unreachable(view)
        return
    shards = [shard for shard in view.shards if stopping & shard.voting]
    known = {each.host for each in view.processes} | {each.host for each in view.unreachable}
    known |= {edge.child for edge in view.edges} | {host for shard in shards for host in shard.voting}
    for host in sorted(stopping - known):
        reason = f"this cluster has no host or learner {host}"
        yield finding_of("unavailable", "unknown-host", Cause.UNKNOWN_HOST, reason, [host])
    yield from leaderless_findings(diagnosis, shards)
    small = [shard.shard for shard in shards if not availability.has_quorum(shard, Need.MEMBERSHIP, without=stopping)]
    if small:
        reason = f"too few voters in {named('shard', small)} to form a quorum without {named('host', stopping)}"
        cause = Cause.FEW_VOTERS if len(stopping) == 1 else Cause.SEVERAL_STOPS
        if cause is Cause.FEW_VOTERS and has_enough_hosts(view):
            cause = Cause.PLANNER_WAITS
        yield finding_of("unavailable", "too-few-voters", cause, reason, sorted(stopping), small)
    others = [shard for shard in shards if shard.leader != NO_HOST and shard.shard not in small]
    yield from _lost_quorums(diagnosis, others, stopping)


def _lost_quorums(diagnosis: Diagnosis, shards: Sequence[ShardView], stopping: set[HostId]) -> Iterator[Finding]:
    availability = diagnosis.availability
    need = Need.STOP_OF_FULL_HOSTS if diagnosis.full_hosts >= stopping else Need.STOP
    full = diagnosis.full_hosts if need is Need.STOP else set()
    at_risk = [shard for shard in shards if not availability.has_quorum(shard, need, without=stopping)]
    for hosts, ids in grouped((availability.disqualified(shard, need) - stopping, shard) for shard in at_risk):
        if unjudged := sorted(diagnosis.contact.unjudged.intersection(hosts)):
            yield unjudged_shards(diagnosis, unjudged, ids)
            continue
        verb = "is" if len(hosts) == 1 else "are"
        problem = "out of disk space" if full.issuperset(hosts) else "down, behind or not ready"
        reason = f"{named('shard', ids)} would have no quorum: {named('host', hosts)} {verb} {problem}"
        cause = Cause.VOTERS_NOT_CURRENT if full.isdisjoint(hosts) else Cause.VOTER_LACKS_SPACE
        yield diagnosis.finding("unavailable", "would-lose-quorum", cause, reason, hosts, ids)


def refused_puts(diagnosis: Diagnosis, stopping: set[HostId]) -> Iterator[Finding]:
    """Yield a warning if the remaining quorum would depend on hosts that are low on disk space."""
    availability, need = diagnosis.availability, Need.PUTS_AFTER_STOP
    # A shard that already refuses puts loses nothing, and its hosts must stay stoppable for their repair.
    accepting = [shard for shard in diagnosis.view.shards if availability.has_quorum(shard, need)]
    refusing = [shard for shard in accepting if not availability.has_quorum(shard, need, without=stopping)]
    for hosts, ids in grouped((availability.voters_with(shard, Condition.LOW), shard) for shard in refusing):
        reason = f"{named('shard', ids)} would refuse puts, for lack of space on {named('host', hosts)}"
        yield finding_of("warning", "disk-space", Cause.VOTER_LACKS_SPACE, reason, hosts, ids)


def unchecked_siblings(view: ClusterView, stopping: Sequence[HostId]) -> Iterator[Finding]:
    """Yield a warning if the check omits hosts that stop with the same ``--processes`` command."""
    machines = view.machines
    checked = [host for host in stopping if host in machines]
    siblings = {each for host in checked for each in machines[host].hosts if each % ID_STEP == host % ID_STEP}
    omitted = sorted(siblings.difference(checked))
    if not omitted:
        return
    reason = f"stopping the service also stops {named('host', omitted)}, which this check does not cover"
    if obstacle := next(obstacles_to_stop(Diagnosis(view), siblings), None):
        reason += f"; it is not safe to stop the service ({obstacle.reason})"
    names = sorted({f"{MACHINE_PREFIX}{min(siblings.intersection(machines[host].hosts))}" for host in checked})
    is_only_service = all(siblings.issuperset(machines[host].hosts) for host in checked)
    cause = Cause.ONE_SERVICE if is_only_service else Cause.SEVERAL_SERVICES
    ids = listed(sorted(siblings), ",")
    yield finding_of("warning", "siblings-unchecked", cause, reason, omitted, machines=",".join(names), ids=ids)
