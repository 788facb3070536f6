"""Requests to one specific voter or learner: for its shard map and learners, its status, or administration."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import DeadlineExceeded, ErrorCode, ProtocolError, ShardraftError, Unavailable
from shardraft.requests import (
    ClientReply,
    ErrorReply,
    MapReply,
    MapRequest,
)
from shardraft.requests.kinds import RequestKind
from shardraft.requests.table import kind_of
from shardraft.types import NEVER_US
from shardraft_router.core.calls import Certainty, HostCall
from shardraft_router.core.exchange import Exchange, deadline_exceeded, refusal
from shardraft_router.core.routing.links import Link, Links, LinkState

_LEVEL_REFRESH_US: Final = 250_000
"""How often to request the feature level from hosts again while callers need a higher level."""
_BACK_OFF_RESET_US: Final = 5_000_000
"""The backoff between map refreshes is reset if no refresh was needed for this long."""


class HostAttempt:
    """The request of a ``HostCall``, while it is in flight."""

    __slots__ = ("_call", "_exchange", "_kind", "_maps", "_probed_us", "sent_us", "timeout_from_us")

    def __init__(self, call: HostCall, kind: RequestKind, exchange: Exchange, maps: MapSource) -> None:
        self._maps = maps
        self._kind = kind
        self._call = call
        self._exchange = exchange
        self.sent_us = self.timeout_from_us = self._probed_us = 0

    @property
    def is_long_running(self) -> bool:
        return self._call.timeout_us > 0 and not self._call.done

    def check_alive(self, link: Link, now_us: int) -> bool:
        """Probe a host that is silent during a long-running request. Returns False if a probe has timed out."""
        exchange, quiet_since_us = self._exchange, max(self.timeout_from_us, link.last_received_us)
        interval_us = exchange.limits.silence_ms_max * 1000
        exchange.wake_at(now_us + interval_us)
        if self._probed_us > quiet_since_us:
            return now_us < self._probed_us + self._call.timeout_us
        if now_us >= quiet_since_us + interval_us:
            self._probed_us = now_us
            # The probe is not registered as pending: any reply updates ``link.last_received_us``, which is enough.
            exchange.requests.append((link.endpoint, MapRequest(exchange.take_request_id())))
        return True

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, ErrorReply):
            self._exchange.fail(self._call, refusal(reply.error, maybe_applied=False))
        elif type(reply) is self._kind.reply or type(reply) in self._kind.other_replies:
            self._call.reply = reply
            self._exchange.complete(self._call)
            if isinstance(reply, MapReply):
                self._maps.on_map(link, reply, now_us)
        else:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} cannot be the reply to a question")

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self._exchange.fail(self._call, refusal(reason, maybe_applied=self._call.changes))


class HostCalls:
    """The unanswered calls to specific hosts. The calls in ``waiting`` have not been sent, for lack of a connection."""

    def __init__(self, links: Links, exchange: Exchange, maps: MapSource) -> None:
        self._maps = maps
        self._links = links
        self._exchange = exchange
        self.waiting: list[HostCall] = []
        self._sent: list[HostCall] = []
        self.pinned: list[str] = []
        """Endpoints that stay connected between calls."""

    def submit(self, call: HostCall) -> None:
        self._links.reactivate(call.endpoint)
        self.waiting.append(call)

    def links(self) -> list[Link]:
        """Return the links that must stay connected for unfinished calls and pinned endpoints."""
        endpoints = [call.endpoint for call in [*self.waiting, *self._sent] if not call.done]
        return [self._links.at(endpoint) for endpoint in endpoints + self.pinned]

    def flush(self, now_us: int) -> None:
        waiting, self.waiting = self.waiting, []
        for call in waiting:
            link = self._links.at(call.endpoint)
            if call.done:
                continue
            if link.up:
                call.sent = True
                self._sent.append(call)
                request = call.make_request(self._exchange.take_request_id())
                attempt = HostAttempt(call, kind_of(request), self._exchange, self._maps)
                self._exchange.send(link, attempt, request, now_us)
            elif link.state is LinkState.DOWN:
                self._fail(call, Unavailable(f"{link.endpoint}: {link.reason}"))
            else:
                self.waiting.append(call)
        self._sent = [call for call in self._sent if not call.done]

    def expire(self, now_us: int) -> int:
        """Fail the calls whose deadline has passed, and return the earliest remaining deadline."""
        earliest = NEVER_US
        for call in [*self.waiting, *self._sent]:
            if not call.done and call.deadline_us <= now_us:
                certainty: Certainty = "unknown" if call.changes and call.sent else "no"
                reason = "" if call.sent else self._links.at(call.endpoint).reason
                error = deadline_exceeded(certainty, None, None)
                self._fail(call, DeadlineExceeded(f"{error}: {reason}", applied="no") if reason else error)
            elif not call.done and call.deadline_us < earliest:
                earliest = call.deadline_us
        return earliest

    def _fail(self, call: HostCall, error: ShardraftError) -> None:
        # If no advertised address is reachable, attach that as the cause, so that a CLI command can report it once
        # instead of once per host.
        error.__cause__ = self._links.address_problem()
        self._exchange.fail(call, error)

    def sweep(self) -> None:
        self.waiting = [call for call in self.waiting if not call.done]
        self._sent = [call for call in self._sent if not call.done]
        self._links.changed = True


class MapAttempt:
    """One request for the shard map, while it is in flight."""

    __slots__ = ("sent_us", "source", "timeout_from_us")

    def __init__(self, source: MapSource) -> None:
        self.source = source
        self.sent_us = self.timeout_from_us = 0

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        self.source.ended()
        if isinstance(reply, MapReply):
            link.feature_level = reply.feature_level
            self.source.mark_fresh(now_us)
            self.source.on_map(link, reply, now_us)
        elif not isinstance(reply, ErrorReply):
            raise ProtocolError(
                ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} cannot be the reply to a map request"
            )

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self.source.ended()


class MapSource:
    """Requests the shard map from hosts, and passes each reply to ``on_map``.

    Every host is queried when it connects. While calls wait for a newer map, one host at a time is queried again, with
    a backoff that grows until a newer map arrives. The map is also refreshed periodically. Otherwise a router whose
    calls all succeed would never learn of new hosts, and would be stranded once the hosts that it knows are gone.
    """

    __slots__ = (
        "_due_us",
        "_exchange",
        "_failures",
        "_in_flight",
        "_learners_requested_us",
        "_level_requested_us",
        "_links",
        "_prefer",
        "_resume_us",
        "_unhelpful",
        "on_map",
    )

    def __init__(self, links: Links, exchange: Exchange, on_map: Callable[[Link, MapReply, int], None]) -> None:
        self.on_map = on_map
        self._links = links
        self._exchange = exchange
        self._prefer: Link | None = None
        """The link to use for the next refresh, because its host has just refused a request with ``WrongShard``."""
        self._unhelpful: Link | None = None
        """The last link whose shard map was too old to route the waiting calls.

        ``prefer`` ignores this link until a map with a higher epoch arrives.
        """
        self._failures = 0
        self._resume_us = 0
        self._in_flight = 0
        self._learners_requested_us = 0
        self._level_requested_us = -_LEVEL_REFRESH_US
        self._due_us = NEVER_US
        """The time of the next periodic refresh."""

    def request_map(self, link: Link, now_us: int) -> None:
        self._in_flight += 1
        self._exchange.send(link, MapAttempt(self), MapRequest(self._exchange.take_request_id()), now_us)

    def ended(self) -> None:
        self._in_flight -= 1

    def mark_fresh(self, now_us: int) -> None:
        """Record that a map was received. If it is still outdated, the next failure sets ``map_is_stale`` again."""
        self._exchange.map_is_stale = False
        self._due_us = now_us + self._exchange.limits.map_refresh_ms * 1000

    def is_wanted(self, now_us: int) -> bool:
        """Returns whether the map should be refreshed: it is known to be outdated, or an active router's refresh is
        due.
        """
        exchange = self._exchange
        return bool(exchange.unrouted or exchange.map_is_stale or (exchange.requests and now_us >= self._due_us))

    def prefer(self, link: Link) -> None:
        """Use ``link`` for the next refresh.

        Its host refused a request as misrouted, so it probably has a newer map.
        """
        if link is not self._unhelpful:
            self._prefer = link

    def did_not_help(self, link: Link) -> None:
        """Stop preferring ``link`` for map refreshes, because the map that it sent was not newer.

        A host can install a snapshot from after a split, and so refuse requests with ``WrongShard``, before it has the
        new map. Other hosts must then be queried too.
        """
        self._unhelpful = link

    def helped(self) -> None:
        """Reset the backoff between map refreshes, because a map with a higher epoch has arrived.

        Requests that were sent under the old map may still be refused, and the refresh that they trigger must not be
        delayed.
        """
        self._failures, self._resume_us, self._unhelpful = 0, 0, None

    def refresh(self, now_us: int) -> None:
        """Request the map from one connected host, unless a request is in flight or the backoff has not ended."""
        if self._in_flight:
            return
        if now_us < self._resume_us:
            self._exchange.wake_at(self._resume_us)
            return
        ready = [link for link in self._links.by_endpoint.values() if link.up]
        if not ready:
            return
        chosen = self._prefer if self._prefer in ready else self._exchange.random.choice(ready)
        assert chosen is not None
        self._prefer = None
        self._failures = 1 if now_us > self._resume_us + _BACK_OFF_RESET_US else self._failures + 1
        self._resume_us = now_us + self._exchange.back_off_us(self._failures)
        self.request_map(chosen, now_us)

    def level_in_use(self, level: int, now_us: int) -> bool:
        """Implement ``RouterCore.level_in_use``.

        Any voter may become the leader, so the lowest reported level decides.
        """
        reported = [link for link in self._links.up_voters() if link.feature_level is not None]
        lower = [link for link in reported if (link.feature_level or 0) < level]
        if lower and now_us >= self._level_requested_us + _LEVEL_REFRESH_US:
            self._level_requested_us = now_us
            for link in lower:
                self.request_map(link, now_us)
        return bool(reported) and not lower

    def refresh_learners(self, now_us: int) -> None:
        """Request the map from all voter hosts if a refresh of the learners is due.

        All hosts are queried because each reports only the learners below it in the read tree.
        """
        if now_us >= self._learners_requested_us + self._exchange.limits.learners_refresh_ms * 1000:
            self._learners_requested_us = now_us
            for link in self._links.up_voters():
                self.request_map(link, now_us)
