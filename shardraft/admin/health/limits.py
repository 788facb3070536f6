"""The health findings about resources whose exhaustion shuts clients out (docs/reference/limits.md).

One rule covers them all: a resource is a warning from ``WARNING_PERCENT``, and degrades the cluster once it refuses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

import attrs

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.failover import failover_findings
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.admin.view import ClusterView
from shardraft.config import Limits
from shardraft.reporting import named, size_in_words
from shardraft.requests.admin import StatusReply

WARNING_PERCENT: Final = 80
"""A resource is reported once this share of its limit is in use."""
DISK_SHARE_PERCENT_MIN: Final = 25
"""With a smaller share of its disk, the store is not what fills it. Such a disk may stay nearly full for years."""
DISK_LEFT_BYTES_MIN: Final = 1 << 30
"""With less space left, a nearly full disk is reported whatever fills it."""
_DISK_RESERVE_BYTES: Final = Limits().disk_free_bytes_min


@attrs.frozen(slots=True, kw_only=True)
class _Resource:
    """A resource of one process, which reports its use and its limit as gauges."""

    low_code: str
    full_code: str
    used: str
    """The gauge with the amount in use."""
    setting: str
    """The setting with the limit, and the gauge with its effective value."""
    refusing: str
    """The gauge that is 1 after a recent refusal. One sample of the use would miss bursts."""
    format_amount: Callable[[int], str] = "{:,}".format
    noun: str
    refused: str
    cause: Cause


_RESOURCES: Final = (
    _Resource(
        low_code="connections-low",
        full_code="connections-full",
        used="connections",
        setting="connections_max",
        refusing="connections_refusing",
        noun="connections",
        refused="new clients",
        cause=Cause.CONNECTIONS,
    ),
    _Resource(
        low_code="watches-low",
        full_code="watches-full",
        used="watch_bytes",
        setting="watch_bytes_max",
        refusing="watches_refusing",
        format_amount=size_in_words,
        noun="for watches",
        refused="new watches",
        cause=Cause.WATCHES,
    ),
    _Resource(
        low_code="requests-low",
        full_code="requests-full",
        used="requests_waiting",
        setting="requests_in_flight_max",
        refusing="requests_refusing",
        noun="places for unanswered requests",
        refused="further requests",
        cause=Cause.REQUESTS,
    ),
)


def limit_findings(view: ClusterView) -> Iterator[Finding]:
    """Yield a finding for each resource that is near or at its limit. A resource that is not reported has none."""
    yield from _sessions(view)
    yield from failover_findings(view)
    for reply in view.processes:
        gauges = dict(reply.counters)
        for resource in _RESOURCES:
            if resource.used in gauges and resource.setting in gauges:
                yield from _of_resource(reply, gauges, resource)
        if not reply.room.reason:  # Otherwise the process has reached one of these limits: see ``disk-space``.
            yield from _quota(reply, gauges)
            yield from _disk(reply, gauges)


def gateway_findings(noun: str, setting: str, used: int, limit: int) -> Iterator[Finding]:
    """Yield the warning for a resource of a gateway. It stays a warning, because the cluster itself is unaffected."""
    if _is_near(used, limit):
        reason = f"this gateway uses {used:,} of its {limit:,} {noun} ({setting}); at the limit, it answers 503"
        yield finding_of("warning", "gateway-limit", Cause.GATEWAY_RESOURCE, reason, resource=noun)


def _is_near(used: int, limit: int) -> bool:
    return 100 * used >= WARNING_PERCENT * limit


def _name_of(reply: StatusReply) -> str:
    return f"{'learner' if reply.tier else 'host'} {reply.host}"


def _of_resource(reply: StatusReply, gauges: Mapping[str, int], resource: _Resource) -> Iterator[Finding]:
    used, limit = gauges[resource.used], gauges[resource.setting]
    amounts = f"{resource.format_amount(used)} of its {resource.format_amount(limit)}"
    use = f"{_name_of(reply)} uses {amounts} {resource.noun} ({resource.setting})"
    if gauges.get(resource.refusing):
        reason = f"{use}, and has just refused {resource.refused}"
        yield finding_of("degraded", resource.full_code, resource.cause, reason, (reply.host,))
    elif _is_near(used, limit):
        reason = f"{use}; at the limit, it refuses {resource.refused}"
        yield finding_of("warning", resource.low_code, resource.cause, reason, (reply.host,))


def _quota(reply: StatusReply, gauges: Mapping[str, int]) -> Iterator[Finding]:
    used, limit = gauges.get("state_used_bytes"), gauges.get("state_limit_bytes")
    if used is not None and limit is not None and _is_near(used, limit):
        amounts = f"{size_in_words(used)} of the {size_in_words(limit)}"
        reason = f"{_name_of(reply)} uses {amounts} that its quota allows (state_bytes_max); {_consequence(reply)}"
        yield finding_of("warning", "quota-low", Cause.QUOTA_NEAR, reason, (reply.host,))


def _disk(reply: StatusReply, gauges: Mapping[str, int]) -> Iterator[Finding]:
    used, limit, size = gauges.get("disk_data_bytes"), gauges.get("disk_limit_bytes"), gauges.get("disk_size_bytes")
    if used is None or limit is None or size is None:
        return
    left = limit - used
    if _is_near(size - left, size) and (100 * used >= DISK_SHARE_PERCENT_MIN * size or left < DISK_LEFT_BYTES_MIN):
        # Deleting all keys would not help if other files fill the disk.
        cause = Cause.OTHER_FILES if _is_near(size - limit, size) else Cause.DISK_FILLED
        free_pages_bytes = gauges.get("state_free_bytes", 0)
        if free_pages_bytes > left + _DISK_RESERVE_BYTES:
            # The state file has room, so only the file system is short of space. `shrink` writes its copy there.
            copy_fits = used <= (reply.room.free_bytes or 0) - free_pages_bytes
            cause = Cause.FREE_PAGES if copy_fits else Cause.OTHER_FILES
        reason = (
            f"{_name_of(reply)} has {size_in_words(max(0, left))} left above its disk reserve, "
            f"and its data takes {size_in_words(used)} of {size_in_words(size)}; {_consequence(reply)}"
        )
        yield finding_of("warning", "disk-low", cause, reason, (reply.host,))


def _consequence(reply: StatusReply) -> str:
    return f"at the limit, it {'pauses replication' if reply.tier else 'refuses puts'}"


def _sessions(view: ClusterView) -> Iterator[Finding]:
    """Yield one finding for the shards that refuse new sessions, and one for those that are close to it."""
    leaders = {shard.shard: shard.leader for shard in view.shards}
    percents = {
        status.shard: status.sessions_used_percent
        for reply in view.hosts
        for status in reply.shards
        if leaders.get(status.shard) == reply.host and status.sessions_used_percent is not None
    }
    full = tuple(sorted(shard for shard, percent in percents.items() if percent >= 100))
    if full:
        reason = f"no session is free in {named('shard', full)}, so new clients cannot write there"
        yield finding_of("degraded", "sessions-full", Cause.SESSIONS, reason, (), full)
    low = tuple(sorted(shard for shard, percent in percents.items() if _is_near(percent, 100) and percent < 100))
    if low:
        used = f"{'up to ' if len(low) > 1 else ''}{max(percents[shard] for shard in low)} %"
        reason = f"{used} of the sessions of {named('shard', low)} are in use; at 100 %, new clients cannot write there"
        yield finding_of("warning", "sessions-low", Cause.SESSIONS, reason, (), low)
