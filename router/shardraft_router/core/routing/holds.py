"""The table that says why each connection is open (docs/protocol/routing.md, "Why a connection is open").

A link is wanted exactly while it has a *hold*. Each hold has one of the purposes below. They are not an enum, because
hashing one runs Python code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from shardraft.types import NEVER_US

if TYPE_CHECKING:
    from shardraft_router.core.routing.links import Link

LEADER: Final = "leader"
"""A recent call has presumed that the host is a leader. ``Link.kept_us`` renews this hold."""
FAILOVER: Final = "failover"
"""A leader has failed or is slow, and this voter may know its successor. ``Holds.renew_failover`` renews this hold."""
REPLICA: Final = "replica"
"""A recent read or poll has chosen the replica. ``Link.used_us`` renews this hold."""
STANDBY: Final = "standby"
"""The learner is among the first in the ranking. The hold ends when the ranking changes."""
PROBE: Final = "probe"
"""A probe is measuring the distance of the replica."""
SURVEY: Final = "survey"
"""The survey has probed the replica, and the first reads may need it."""
SEARCH: Final = "search"
"""A search is asking the replica for a proof."""
PREFERRED: Final = "preferred"
"""The endpoint is the preferred replica, or one of its parts."""
HOST_CALL: Final = "host call"
"""A recent call has named the endpoint. ``Link.called_us`` renews this hold."""
REDIAL: Final = "redial"
"""The endpoint has not answered a host call; see ``HostCalls.redials``. ``Link.called_us`` renews this hold.

The hold ends when the endpoint answers, or ``IDLE_US_MAX`` after the last call.
"""
PIN: Final = "pin"
"""The host keeps state for this connection, such as a snapshot until its download ends."""
SEED: Final = "seed"
"""The router has dialed the seed at its start, and does not know yet whether its first calls need it."""
RECONNECT: Final = "reconnect"
"""The router has no connection, and any voter or seed may know where the cluster is now.

The hold ends with the first connection, or for a backoff.
"""
ADDRESS: Final = "address"
"""A host has failed, and this is a second address of that host or of another voter.

The hold ends when the failed connection works again, or is no longer needed.
"""
MAPS: Final = "maps"
"""No connection that calls use can supply shard maps."""
REPLY: Final = "reply"
"""All other holds have ended, but a request is unanswered."""

_FOR_CALLS: Final = (FAILOVER, LEADER, REPLICA, STANDBY, PROBE, SURVEY, SEARCH, PREFERRED, HOST_CALL, PIN, REDIAL)
AUXILIARY: Final = (RECONNECT, ADDRESS, SEED, MAPS, REPLY)
"""The holds that ``Links`` owns. They last only while the other holds do not suffice.

So ``Links`` reviews them whenever the table or a connection changes.
"""
_EXPIRING: Final = (FAILOVER, LEADER, REPLICA, HOST_CALL, REDIAL)
"""The holds that need renewal."""

UNUSED_US_MAX: Final = 5_000_000
"""A hold expires once it has not been renewed for this long. The router checks that at the same interval."""
IDLE_US_MAX: Final = 300_000_000
"""The same for a connection that will probably be needed again. A host may evict a session after this long.

It applies to a leader at which the router has a session, to a voter that it had to dial again, and to the nearest
replicas of a router that reads and has no watches.
"""
FAILED_UNUSED_US_MAX: Final = 500_000
"""The same after an attempt to connect has failed. Probes find out when the host returns."""


class Holds:
    """The holds of all links, and their expiry."""

    def __init__(self) -> None:
        self._by_purpose: dict[str, dict[Link, None]] = {purpose: {} for purpose in [*_FOR_CALLS, *AUXILIARY]}
        self.leaders = self._by_purpose[LEADER]
        """The table's own row, not a copy. Each call reads it."""
        self.awaiting_replies = self._by_purpose[REPLY]
        """The same for each reply."""
        self.changed = True
        """Whether the wanted endpoints must be computed again."""
        self.failover_us = -NEVER_US
        """When a call last had to search for a leader."""
        self._is_failover_repeated = False
        self._check_us = NEVER_US
        self._timer_us = NEVER_US
        """Like ``_check_us``, but it ignores links with a long poll, whose replies cause flushes anyway."""
        self._polled: list[Link] = []
        """The links that ``_timer_us`` ignores."""

    def of(self, purpose: str) -> dict[Link, None]:
        """Return the links that are held for ``purpose``. The caller must not change the result."""
        return self._by_purpose[purpose]

    def links(self, *excluded: str) -> list[Link]:
        """Return the link of each hold whose purpose is not ``excluded``."""
        return [link for purpose, held in self._by_purpose.items() if purpose not in excluded for link in held]

    def add(self, link: Link, purpose: str) -> None:
        held = self._by_purpose[purpose]
        if link not in held:
            assert purpose not in _EXPIRING or self._check_us < NEVER_US, "an expiring hold needs a scheduled check"
            held[link], self.changed = None, True

    def drop(self, link: Link, purpose: str) -> None:
        held = self._by_purpose[purpose]
        if link in held:
            del held[link]
            self.changed = True

    def replace(self, purpose: str, links: list[Link]) -> None:
        """Hold exactly ``links`` for ``purpose``."""
        for link in [each for each in self._by_purpose[purpose] if each not in links]:
            self.drop(link, purpose)
        for link in links:
            self.add(link, purpose)

    def reconsider(self) -> None:
        """Have ``Links.wanted`` called, because the need for ``AUXILIARY`` holds may have changed."""
        self.changed = True

    def take(self) -> dict[str, None]:
        """Return the endpoints of all holds, and reset ``changed``."""
        self.changed = False
        return {link.endpoint: None for link in self.links()}

    # --- expiry

    def schedule_check(self, now_us: int) -> None:
        """Call this before adding a hold that expires."""
        self._check_us = min(self._check_us, now_us + UNUSED_US_MAX)
        self._timer_us = min(self._timer_us, now_us + UNUSED_US_MAX)

    def renew_failover(self, now_us: int) -> None:
        if not self._by_purpose[FAILOVER] and now_us >= self.failover_us + UNUSED_US_MAX:
            self._is_failover_repeated = now_us < self.failover_us + IDLE_US_MAX
        self.failover_us = now_us
        self.schedule_check(now_us)

    def expire_unused(self, next_reads: list[Link], now_us: int) -> int:
        """Drop the holds that have not been renewed, if a check is due. Returns when to call this again."""
        if now_us >= self._check_us:
            self._polled = [link for link in self._by_purpose[REPLICA] if link.has_long_poll]
            for link in self._polled:
                link.used_us = now_us
            due_us = min(
                [self.expire(link, False, link in next_reads, now_us) for link in self.links()], default=NEVER_US
            )
            self._check_us = now_us + UNUSED_US_MAX
            self._timer_us = max(due_us, self._check_us)
        for link in self._polled:
            if not link.pending:
                self._timer_us = self._check_us
        return self._timer_us

    def expire(self, link: Link, has_failed: bool, is_read_next: bool, now_us: int) -> int:
        """Drop the holds of ``link`` whose time has ended. Returns when that of the next one ends."""
        due_us = NEVER_US
        if link.up and link.map_reply is not None:
            self.drop(link, SEED)  # The first calls have taken their own holds by now.
        for purpose, renewed_us, is_expected in [
            (FAILOVER, self.failover_us, self._is_failover_repeated),
            (LEADER, link.kept_us, link.expects_use),
            (REPLICA, link.used_us, link.expects_use or is_read_next),
            (HOST_CALL, link.called_us, False),
            (REDIAL, link.called_us, not link.up or bool(link.pending)),
        ]:
            if link not in self._by_purpose[purpose]:
                continue
            until_us = renewed_us + (
                FAILED_UNUSED_US_MAX
                if has_failed and purpose != REDIAL
                else IDLE_US_MAX
                if is_expected
                else UNUSED_US_MAX
            )
            if now_us >= until_us:
                self.drop(link, purpose)
                if purpose in (LEADER, REPLICA) and not (link in self.leaders or link in self._by_purpose[REPLICA]):
                    link.released_us, link.expects_use = now_us, False
            elif purpose != REPLICA or link not in self._polled:
                due_us = min(due_us, until_us)
        return due_us
