"""Keeps reads and writes from a cluster that uses a feature level below ``LEVEL_MIN``.

A hello states only the level that a host supports, so the router connects to such a cluster. There, a read could be
torn, and a transaction would be retried until its deadline. Administration still works, because it must be able to
release the level.
"""

from __future__ import annotations

from shardraft.errors import ErrorCode, ProtocolError, ShardraftError, Unavailable, Unimplemented
from shardraft.levels import LEVEL_MIN
from shardraft.requests import (
    ChangesRequest,
    ClientReply,
    ClientRequest,
    ErrorReply,
    MapRequest,
    StatusReply,
    StatusRequest,
)
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.host_calls import HostAttempt
from shardraft_router.core.routing.links import Link, Links


def _refusal_for(status: StatusReply) -> ShardraftError | None:
    """Return an error if the host's level is too low. The router retries it if the level will rise by itself."""
    level = status.level
    if level.in_use >= LEVEL_MIN:
        return None
    # A new host or learner has a low level too, but only until it has founded or joined its cluster.
    has_data = any(shard.applied_index for shard in status.shards)
    # A learner does not know what its voter hosts wait for.
    is_blocked = level.raised < LEVEL_MIN if status.tier else level.hold < LEVEL_MIN or len(level.awaited) > 0
    if has_data and is_blocked:
        return Unimplemented(
            f"this client needs feature level {LEVEL_MIN}, but the cluster uses level {level.in_use}: "
            "once all hosts and learners run 0.11.0, run `shardraft level --release`"
        )
    return Unavailable(f"host {status.host} is starting, and does not use feature level {LEVEL_MIN} yet")


class LevelCheck:
    """Sends no read or write before a host has reported that ``LEVEL_MIN`` is in use.

    The first shard map usually reports that. Otherwise each request waits for a new status of its host, so that calls
    work as soon as the level has risen.
    """

    def __init__(self, links: Links, exchange: Exchange) -> None:
        self.has_passed = False
        """Whether requests may be sent without a check."""
        self.approved: set[int] = set()
        """The ids of the requests in the exchange's output whose own host has just reported a sufficient level."""
        self._is_certain = False
        """Whether the voter hosts are known to use ``LEVEL_MIN``. It stays True, because a level never falls."""
        self._has_met_voter = False
        self._links = links
        self._exchange = exchange

    def connected(self, link: Link) -> None:
        if not link.tier:
            self._has_met_voter, self.has_passed = True, self._is_certain

    def level_reported(self, link: Link, level: int) -> None:
        # A learner of this version uses ``LEVEL_MIN`` even below hosts that do not, so it may speak only for itself.
        self._is_certain = self._is_certain or level > LEVEL_MIN or (level == LEVEL_MIN and not link.tier)
        self.has_passed = self._is_certain or (level == LEVEL_MIN and not self._has_met_voter)

    def withhold_requests(self) -> None:
        """Replace the reads and writes in the exchange's output with one status request to each of their hosts."""
        exchange = self._exchange
        requests, exchange.requests = exchange.requests, []
        approved, self.approved = self.approved, set()
        attempts: dict[str, LevelAttempt] = {}
        for endpoint, request in requests:
            link = self._links.at(endpoint)
            attempt = link.pending.get(request.request_id)
            # Polls for changes are the same at every level, and a host call is administration.
            is_exempt = isinstance(attempt, HostAttempt) or isinstance(request, (MapRequest, ChangesRequest))
            if attempt is None or is_exempt or request.request_id in approved:
                exchange.requests.append((endpoint, request))
                continue
            if endpoint not in attempts:
                attempts[endpoint] = LevelAttempt(self, exchange)
                exchange.send(link, attempts[endpoint], StatusRequest(exchange.take_request_id()), attempt.sent_us)
            attempts[endpoint].withheld.append(request)


class LevelAttempt:
    """A status request in flight, whose reply decides whether the ``withheld`` requests are sent or refused."""

    def __init__(self, check: LevelCheck, exchange: Exchange) -> None:
        self.withheld: list[ClientRequest] = []
        """They are pending on the link, so they time out and are lost like requests that were sent."""
        self.sent_us = self.timeout_from_us = 0
        self._check = check
        self._exchange = exchange

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        error: ShardraftError | None
        if isinstance(reply, StatusReply):
            self._check.level_reported(link, reply.level.in_use)
            error = _refusal_for(reply)
        elif isinstance(reply, ErrorReply):
            error = reply.error
        else:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} is no reply to a status request")
        for request in self.withheld:
            if request.request_id not in link.pending:
                continue
            if error is None:
                self._check.approved.add(request.request_id)
                self._exchange.requests.append((link.endpoint, request))
            else:
                link.pending.pop(request.request_id).answered(link, ErrorReply(request.request_id, error), now_us)

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        """Do nothing: the withheld requests are older, so the core declares them lost too."""
