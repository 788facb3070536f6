"""Hedged reads: the reads that a silent replica has left unanswered are also sent to another."""

from __future__ import annotations

from typing import Final

from shardraft_router.core.exchange import Exchange
from shardraft_router.core.reads import PageAttempt, ReadWave, ReplicaLane
from shardraft_router.core.routing.host_calls import HostAttempt
from shardraft_router.core.routing.links import Attempt, Link
from shardraft_router.core.routing.replicas import Replicas
from shardraft_router.core.scans.ordered_pages import SharedRequest

PAGE_DELAY_FACTOR: Final = 5
"""A page of a scan is hedged after this many times ``hedge_ms_min`` at the earliest, because it takes longer."""


def hedge_overdue_reads(link: Link, replicas: Replicas, exchange: Exchange, now_us: int) -> None:
    """Hedge all reads in flight on ``link`` if one of them is overdue. Otherwise schedule the next check."""
    requests = [request for request in link.pending.values() if _can_hedge(request, link)]
    if not requests:
        return
    delay_us = replicas.hedge_delay_us(link)
    page_delay_us = max(delay_us, PAGE_DELAY_FACTOR * exchange.limits.hedge_ms_min * 1000)
    due_us = min(
        max(request.timeout_from_us, link.last_received_us)
        + (delay_us if isinstance(request, ReadWave) else page_delay_us)
        for request in requests
    )
    if now_us < due_us:
        exchange.check_at(due_us)
    elif replicas.hedge_budget.left(now_us) <= 0:
        exchange.check_at(now_us + delay_us)
    else:
        link.stalled_us = now_us
        replicas.hedge_budget.spend(len(requests))
        for request in requests:
            if isinstance(request, HostAttempt):
                request.hedge()
            for attempt in _replica_reads(request):
                attempt.lane.hedge(attempt)


def _can_hedge(request: Attempt, link: Link) -> bool:
    """A lane uses a stalled link only as its last resort, but a scan at a cut uses it because it has the pins."""
    if isinstance(request, HostAttempt):
        return request.can_hedge
    return not link.is_stalled and bool(_replica_reads(request))


def _replica_reads(request: Attempt) -> list[ReadWave | PageAttempt]:
    """Return the parts of ``request`` that another replica could answer, and that have not been hedged yet."""
    parts: list[object] = [*request.attempts] if isinstance(request, SharedRequest) else [request]
    return [
        part
        for part in parts
        if isinstance(part, (ReadWave, PageAttempt)) and isinstance(part.lane, ReplicaLane) and not part.is_hedged
    ]
