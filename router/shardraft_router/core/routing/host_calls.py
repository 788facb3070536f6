"""Questions to one particular host, learner or voter: its map and learners, its status, what an operator wants."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError, ShardraftError, Unavailable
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
"""How often hosts are asked for their feature level while callers want a higher one."""
_TIMEOUT_US: Final = 5_000_000
"""A refresh this long after the one before has nothing to do with it: its wait begins anew."""


class HostAttempt:
    """A question under way."""

    __slots__ = ("_call", "_exchange", "_kind", "_maps", "_probed_us", "left_us", "sent_us")

    def __init__(self, call: HostCall, kind: RequestKind, exchange: Exchange, maps: MapSource) -> None:
        self._maps = maps
        self._kind = kind
        self._call = call
        self._exchange = exchange
        self.sent_us = self.left_us = self._probed_us = 0

    @property
    def is_long_running(self) -> bool:
        return self._call.timeout_us > 0 and not self._call.done

    def check_alive(self, link: Link, now_us: int) -> bool:
        """Probe a host that has gone quiet during a long-running request. False if a probe has timed out."""
        exchange, quiet_since_us = self._exchange, max(self.left_us, link.heard_us)
        interval_us = exchange.limits.silence_ms_max * 1000
        exchange.wake_at(now_us + interval_us)
        if self._probed_us > quiet_since_us:
            return now_us < self._probed_us + self._call.timeout_us
        if now_us >= quiet_since_us + interval_us:
            self._probed_us = now_us
            # Not registered as pending: any reply updates ``link.heard_us``, which is all that is needed.
            exchange.requests.append((link.endpoint, MapRequest(exchange.take_request_id())))
        return True

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, ErrorReply):
            self._exchange.fail(self._call, refusal(reply.error, maybe_applied=False))
        elif type(reply) is self._kind.reply or type(reply) in self._kind.other_replies:
            self._call.reply = reply
            self._exchange.complete(self._call)
            if isinstance(reply, MapReply):
                self._maps.heard(link, reply, now_us)
        else:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} cannot be the reply to a question")

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self._exchange.fail(self._call, refusal(reason, maybe_applied=self._call.changes))


class HostCalls:
    """The questions that are not answered; ``waiting`` ones wait for a connection."""

    def __init__(self, links: Links, exchange: Exchange, maps: MapSource) -> None:
        self._maps = maps
        self._links = links
        self._exchange = exchange
        self.waiting: list[HostCall] = []
        self._asked: list[HostCall] = []
        self.pinned: list[str] = []
        """Endpoints that stay connected between calls."""

    def submit(self, call: HostCall) -> None:
        self._links.revive(call.endpoint)
        self.waiting.append(call)

    def links(self) -> list[Link]:
        """The links that must stay wanted for the sake of questions."""
        endpoints = [call.endpoint for call in [*self.waiting, *self._asked] if not call.done]
        return [self._links.at(endpoint) for endpoint in endpoints + self.pinned]

    def flush(self, now_us: int) -> None:
        waiting, self.waiting = self.waiting, []
        for call in waiting:
            link = self._links.at(call.endpoint)
            if call.done:
                continue
            if link.up:
                call.sent = True
                self._asked.append(call)
                request = call.question(self._exchange.take_request_id())
                attempt = HostAttempt(call, kind_of(request), self._exchange, self._maps)
                self._exchange.send(link, attempt, request, now_us)
            elif link.state is LinkState.DOWN:
                self._fail(call, Unavailable(f"{link.endpoint}: {link.reason}"))
            else:
                self.waiting.append(call)
        self._asked = [call for call in self._asked if not call.done]

    def expire(self, now_us: int) -> int:
        """Fail the questions whose deadline has passed; the earliest deadline that remains."""
        earliest = NEVER_US
        for call in [*self.waiting, *self._asked]:
            if not call.done and call.deadline_us <= now_us:
                certainty: Certainty = "unknown" if call.changes and call.sent else "no"
                self._fail(call, deadline_exceeded(certainty, None, None))
            elif not call.done and call.deadline_us < earliest:
                earliest = call.deadline_us
        return earliest

    def _fail(self, call: HostCall, error: ShardraftError) -> None:
        error.__cause__ = self._links.address_problem()  # So that commands can explain it once, not for each host.
        self._exchange.fail(call, error)

    def sweep(self) -> None:
        self.waiting = [call for call in self.waiting if not call.done]
        self._asked = [call for call in self._asked if not call.done]
        self._links.changed = True


class MapAttempt:
    """One request for the map."""

    __slots__ = ("left_us", "sent_us", "source")

    def __init__(self, source: MapSource) -> None:
        self.source = source
        self.sent_us = self.left_us = 0

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        self.source.ended()
        if isinstance(reply, MapReply):
            link.feature_level = reply.feature_level
            self.source.is_fresh(now_us)
            self.source.heard(link, reply, now_us)
        elif not isinstance(reply, ErrorReply):
            raise ProtocolError(
                ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} cannot be the reply to a map request"
            )

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self.source.ended()


class MapSource:
    """Every host is asked when it is connected, and one is asked again while anything waits for a newer map.

    ``heard`` is called with each reply. The wait between two refreshes grows while they do not help. Now and then one
    is asked though nothing waits for it: somebody whose calls all succeed would never hear of a host that
    joined, and have nobody to go to once those that it knows are gone.
    """

    __slots__ = (
        "_asked_learners_us",
        "_asked_level_us",
        "_due_us",
        "_exchange",
        "_failures",
        "_in_flight",
        "_links",
        "_prefer",
        "_resume_us",
        "_unhelpful",
        "heard",
    )

    def __init__(self, links: Links, exchange: Exchange, heard: Callable[[Link, MapReply, int], None]) -> None:
        self.heard = heard
        self._links = links
        self._exchange = exchange
        self._prefer: Link | None = None
        self._unhelpful: Link | None = None
        self._failures = 0
        self._resume_us = 0
        self._in_flight = 0
        self._asked_learners_us = 0
        self._asked_level_us = -_LEVEL_REFRESH_US
        self._due_us = NEVER_US

    def ask(self, link: Link, now_us: int) -> None:
        self._in_flight += 1
        self._exchange.send(link, MapAttempt(self), MapRequest(self._exchange.take_request_id()), now_us)

    def ended(self) -> None:
        self._in_flight -= 1

    def is_fresh(self, now_us: int) -> None:
        """A map was heard; if it does not help, somebody says so again."""
        self._exchange.map_is_old = False
        self._due_us = now_us + self._exchange.limits.map_refresh_ms * 1000

    def is_wanted(self, now_us: int) -> bool:
        """Whether something waits for a newer map, or calls go on and the one that is known was heard long ago."""
        exchange = self._exchange
        return bool(exchange.strays or exchange.map_is_old or (exchange.requests and now_us >= self._due_us))

    def prefer(self, link: Link) -> None:
        """The host of ``link`` refused something for its map, so it is the one to ask."""
        if link is not self._unhelpful:
            self._prefer = link

    def did_not_help(self, link: Link) -> None:
        """A snapshot can take a host's replica past a split before the host has the new map, so ask others as well."""
        self._unhelpful = link

    def helped(self) -> None:
        """The epoch has grown. Requests that were in flight are refused later, and must not wait for a back-off."""
        self._failures, self._resume_us, self._unhelpful = 0, 0, None

    def refresh(self, now_us: int) -> None:
        """Something waits for a map: ask one host, unless one was just asked or the last answers did not help."""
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
        self._failures = 1 if now_us > self._resume_us + _TIMEOUT_US else self._failures + 1
        self._resume_us = now_us + self._exchange.back_off_us(self._failures)
        self.ask(chosen, now_us)

    def level_in_use(self, level: int, now_us: int) -> bool:
        """See ``RouterCore.level_in_use``. Any voter may be the next leader, so the lowest report counts."""
        reported = [link for link in self._links.up_voters() if link.feature_level is not None]
        lower = [link for link in reported if (link.feature_level or 0) < level]
        if lower and now_us >= self._asked_level_us + _LEVEL_REFRESH_US:
            self._asked_level_us = now_us
            for link in lower:
                self.ask(link, now_us)
        return bool(reported) and not lower

    def refresh_learners(self, now_us: int) -> None:
        """Stale reads go on: ask all voter hosts now and then, since each knows only the learners below it."""
        if now_us >= self._asked_learners_us + self._exchange.limits.learners_refresh_ms * 1000:
            self._asked_learners_us = now_us
            for link in self._links.up_voters():
                self.ask(link, now_us)
