"""The findings about expected learners that are missing, and about an archive that is behind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, Severity, finding_of
from shardraft.admin.procedure import listed
from shardraft.admin.view import ClusterView
from shardraft.reporting import NAMED_MAX, duration_in_words, named
from shardraft.shards.marks import MarkKind

UNDECLARED_LAG_SECONDS_MAX: Final = 240
"""The lag at which an archive causes a warning, unless an operator has declared another."""
CLOCK_SKEW_SECONDS_MAX: Final = 60
"""An archive's time that is further in the future proves nothing, because one of the clocks is wrong."""


def expectation_findings(view: ClusterView) -> Iterator[Finding]:
    if missing := view.missing_learners:
        reason = f"expected {named('learner', missing)} {'is' if len(missing) == 1 else 'are'} not in the read tree"
        ids = listed(missing, " ") if len(missing) <= NAMED_MAX else "ID..."
        is_uncertain = any(each.host in shard.voting for each in view.unreachable for shard in view.shards)
        if is_uncertain:
            reason += " of the reachable hosts"
        severity: Severity = "warning" if is_uncertain else "degraded"
        yield finding_of(severity, "learner-missing", Cause.LEARNER_MISSING, reason, missing, learners=ids)
    if problem := archive_problem(view):
        severity = "degraded" if declared_lag_seconds(view) else "warning"
        yield finding_of(severity, "archive-behind", Cause.ARCHIVE_BEHIND, problem)


def declared_lag_seconds(view: ClusterView) -> int | None:
    """Return the lag that the archive may have: 0 if no archive is expected, and None without a declaration."""
    marks = view.shard_map.marks if view.shard_map else ()
    return next((mark.value for mark in marks if mark.kind is MarkKind.EXPECTED_ARCHIVE), None)


def archive_lag_seconds(view: ClusterView) -> float | None:
    """Return the age of the latest time that an archive can restore, or None if no host knows a plausible one."""
    return min((max(0.0, lag) for lag in _reported_lags(view) if lag >= -CLOCK_SKEW_SECONDS_MAX), default=None)


def _reported_lags(view: ClusterView) -> list[float]:
    times = [dict(reply.counters).get("archived_timestamp_seconds") for reply in view.hosts]
    return [view.timestamp_seconds - each for each in times if each] if view.timestamp_seconds else []


def archive_problem(view: ClusterView) -> str:
    """Describe why the archive counts as behind. Returns "" if it does not."""
    declared, lag = declared_lag_seconds(view), archive_lag_seconds(view)
    if declared == 0 or view.timestamp_seconds is None:
        return ""
    if lag is not None:
        allowed = declared or UNDECLARED_LAG_SECONDS_MAX
        limit = duration_in_words(1000 * allowed)
        text = f"the archive is {duration_in_words(round(1000 * lag))} behind; the limit is {limit}"
        return text if lag > allowed else ""
    if _reported_lags(view):
        return "the archive's lag is unknown, because the archiver's clock is ahead of this machine's"
    # Hosts keep the archiver's report only in memory, so its absence means nothing just after their start.
    uptime_ms = max((reply.uptime_ms for reply in view.hosts), default=0)
    if declared and uptime_ms > 1000 * declared:
        return f"an archive is expected, but no archiver has reported for {duration_in_words(uptime_ms)}"
    return ""
