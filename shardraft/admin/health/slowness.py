"""The health warnings about slow disks, throttled processes, overload and connection storms.

Each process judges itself, and reports the result among the counters of its status.

See docs/troubleshooting/slowness.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.reporting import named
from shardraft.requests.admin import StatusReply


@attrs.frozen(slots=True)
class _Warning:
    code: str
    flag: str
    """The gauge that is 1 while the warning applies."""
    figure: str
    """The gauge with the figure."""
    divisor: int
    reason: str
    """A format for the ``names`` of the processes, their ``verb`` (is or are) and the ``figure``."""
    cause: Cause


_WARNINGS: Final = (
    _Warning(
        "disk-slow",
        "disk_slow",
        "process_recent_sync_us",
        1000,
        "log syncs on {names} take {figure} ms",
        Cause.SLOW_DISK,
    ),
    _Warning(
        "throttled",
        "throttled",
        "process_timer_delay_us",
        1000,
        "{names} {verb} throttled: timers fired {figure} ms late for lack of CPU time",
        Cause.THROTTLED,
    ),
    _Warning(
        "overloaded",
        "overloaded",
        "overload_refused_percent",
        1,
        "{names} {verb} overloaded: {figure} % of the requests are refused or answered late",
        Cause.OVERLOADED,
    ),
    _Warning(
        "connection-storm",
        "connection_storm",
        "process_handshake_wait_us",
        1000,
        "{names} {verb} in a connection storm: "
        "new clients have waited up to {figure} ms for their handshakes, or given up",
        Cause.CONNECTION_STORM,
    ),
)


def slowness_findings(processes: Sequence[StatusReply]) -> Iterator[Finding]:
    """Yield one finding for each kind of slowness, because processes that share a machine become slow together."""
    counters = [(reply, dict(reply.counters)) for reply in processes]
    for warning in _WARNINGS:
        slow = [(reply, gauges) for reply, gauges in counters if gauges.get(warning.flag)]
        if not slow:
            continue
        replies = [reply for reply, _ in slow]
        figures = [gauges[warning.figure] // warning.divisor for _, gauges in slow if warning.figure in gauges]
        verb = "is" if len(replies) == 1 else "are"
        reason = warning.reason.format(names=_names(replies), verb=verb, figure=_range(figures))
        yield finding_of("warning", warning.code, warning.cause, reason, sorted(reply.host for reply in replies))


def slowness_codes(reply: StatusReply) -> list[str]:
    """Return the codes of the warnings that apply to one process."""
    return [finding.code for finding in slowness_findings([reply])]


def _names(replies: Sequence[StatusReply]) -> str:
    hosts = [reply.host for reply in replies if not reply.tier]
    learners = [reply.host for reply in replies if reply.tier]
    return " and ".join(named(noun, ids) for noun, ids in (("host", hosts), ("learner", learners)) if ids)


def _range(figures: Sequence[int]) -> str:
    if not figures:
        return "?"
    return f"{max(figures):,}" if min(figures) == max(figures) else f"{min(figures):,} to {max(figures):,}"
