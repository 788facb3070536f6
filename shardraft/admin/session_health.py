"""The health finding about shards whose sessions are running out (docs/short-programs.md)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

import attrs

from shardraft.admin.view import ClusterView
from shardraft.requests.admin import named
from shardraft.types import ShardId

SESSIONS_WARNING_PERCENT: Final = 75
"""A shard is reported once it uses this share of its capacity for sessions."""

_REMEDY: Final = (
    "make short-lived programs end their sessions (docs/short-programs.md), "
    "or raise sessions_max and session_results_bytes_max under [limits] on all hosts"
)


@attrs.frozen(slots=True)
class SessionFinding:
    """A ``health.Finding`` about the sessions of some shards."""

    severity: Literal["degraded", "warning"]
    code: str
    reason: str
    shards: tuple[ShardId, ...]
    remedy: str = _REMEDY


def session_findings(view: ClusterView) -> Iterator[SessionFinding]:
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
        yield SessionFinding("degraded", "sessions-full", reason, full)
    low = tuple(sorted(shard for shard, percent in percents.items() if SESSIONS_WARNING_PERCENT <= percent < 100))
    if low:
        used = f"{'up to ' if len(low) > 1 else ''}{max(percents[shard] for shard in low)} %"
        reason = f"{used} of the sessions of {named('shard', low)} are in use; at 100 %, new clients cannot write there"
        yield SessionFinding("warning", "sessions-low", reason, low)
