"""The health finding about the learners that a restore has stranded."""

from __future__ import annotations

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.admin.view import ClusterView
from shardraft.reporting import named
from shardraft.types import Upstream


def stranded_findings(view: ClusterView) -> list[Finding]:
    """Return one warning about all stranded learners, in a view of the restored cluster or of the former one."""
    present = {reply.host for reply in view.processes} | {each.host for each in view.learner_addresses}
    # An emptied learner connects to only one of the processes that have refused it.
    hosts = {host for reply in view.processes for host in reply.refused_learners} - present
    reason = f"this cluster was restored, and refuses {named('learner', hosts)}, with the data of another cluster"
    if not hosts:
        hosts = {reply.host for reply in view.processes if reply.upstream is Upstream.STRANDED}
        reason = f"a restored cluster has stranded {named('learner', hosts)}, with the data of the former cluster"
    return [finding_of("warning", "learner-stranded", Cause.STRANDED, reason, sorted(hosts))] if hosts else []
