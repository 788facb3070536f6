"""Polls the cluster for the status page. All open pages share the result.

There is no background task, so nothing runs while no page is open. The first request that finds the result too old
refreshes it, and concurrent requests wait for that refresh.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import anyio

from shardraft.admin.health.certificates import CallerCertificate
from shardraft.admin.view import ClusterView, view_of
from shardraft.errors import ShardraftError
from shardraft.gateway.ui.events import EventList
from shardraft.gateway.ui.overview import overview_of, placement_of
from shardraft.gateway.ui.rates import Rates, rates_between
from shardraft.placement.state import ClusterState, state_of
from shardraft.requests.kinds import Right
from shardraft.tls.credentials import Credentials
from shardraft_router import Router

INTERVAL_SECONDS_MIN: Final = 2.0
REPLICAS_PER_SECOND_MAX: Final = 10_000
"""The maximum number of replica statuses to fetch per second, on average.

Large clusters are therefore polled less often, so that decoding the replies leaves the gateway time for its API.
"""
HISTORY_SECONDS_MAX: Final = 300
GAP_SECONDS_MAX: Final = 75
"""How long a poll may be overdue before the charts show a gap.

It exceeds a minute, because browsers wake a background tab about once a minute.
"""
_TIMEOUT_MARGIN_SECONDS: Final = 3.0


class SharedSurvey:
    """The latest view of the cluster, the history of its throughput and latency, and its recent events."""

    def __init__(
        self, router: Router, credentials: Credentials | None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._router = router
        self._credentials = credentials
        self._clock = clock
        self._lock = anyio.Lock()
        self._view = view_of([])
        self._overview: dict[str, Any] = {}
        self._state: ClusterState | None = None
        self._placement: dict[str, Any] = {}
        self._history: deque[tuple[float, dict[str, object]]] = deque()
        self._events = EventList()
        self._finished_at = float("-inf")
        self._interval_seconds = INTERVAL_SECONDS_MIN

    async def view(self) -> ClusterView:
        """The latest view, refreshed first if it is due."""
        async with self._lock:
            if self._clock() - self._finished_at >= self._interval_seconds:
                await self._refresh()
        return self._view

    async def document(self, *, with_placement: bool) -> dict[str, Any]:
        """Return the JSON of the overview. Times are given as ages, because the browser's clock may differ."""
        await self.view()
        return {
            **self._overview,
            "placement": self._placement if with_placement else {"error": "your certificate needs the admin role"},
            "history": [{"age_seconds": round(self._finished_at - at, 2), **point} for at, point in self._history],
            "events": self._events.as_value(self._clock()),
            "age_seconds": self._clock() - self._finished_at,
            "interval_seconds": self._interval_seconds,
            "timeout_seconds": self._timeout_seconds,
        }

    @property
    def _timeout_seconds(self) -> float:
        return self._interval_seconds + _TIMEOUT_MARGIN_SECONDS

    async def _refresh(self) -> None:
        is_consecutive = self._clock() - self._finished_at <= self._interval_seconds + GAP_SECONDS_MAX
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._refresh_placement)
                view = await self._router.admin.view(prove_ages=True, timeout_seconds=self._timeout_seconds)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None  # ``Gateway`` cannot turn an exception group into a response.
        rates = rates_between(self._view, view) if is_consecutive else Rates()
        self._view, self._overview = view, overview_of(view, rates, self._state, self._certificate())
        replicas = sum(len(shard.hosts) + len(self._overview["learners"]) for shard in view.shards)
        self._interval_seconds = max(INTERVAL_SECONDS_MIN, replicas / REPLICAS_PER_SECOND_MAX)
        self._finished_at = self._clock()
        baseline = {} if is_consecutive else {"is_baseline": True}  # See static/history.js.
        self._history.append((self._finished_at, rates.totals(view) | baseline))
        self._events.update(view.processes, self._finished_at)
        self._forget_before(self._finished_at - HISTORY_SECONDS_MAX)

    def _certificate(self) -> CallerCertificate | None:
        own = self._credentials
        if own is None:
            return None
        own.refresh()
        return CallerCertificate(own.warning(), own.gauges(), own.for_http)

    def _forget_before(self, oldest: float) -> None:
        while self._history[0][0] < oldest:
            self._history.popleft()

    async def _refresh_placement(self) -> None:
        self._state = None
        # Check the gateway's role before sending the request, because every host would log a warning for each denied
        # request.
        if self._credentials and not self._credentials.certificate.principal.prefixes[Right.PLAN]:
            self._placement = {"error": "the gateway's certificate needs the admin role"}
            return
        try:
            reports = await self._router.admin.survey(timeout_seconds=self._timeout_seconds)
        except ShardraftError as error:
            self._placement = {"error": str(error)}
        else:
            self._state = state_of(reports)
            self._placement = placement_of(self._state)
