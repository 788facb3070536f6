"""Tracks the presumed leader of each shard, follows redirects, and backs off after failures."""

from __future__ import annotations

from typing import Final

from shardraft.errors import NotLeader, Overloaded, ShardraftError, Unavailable
from shardraft.shards.shard_map import Shard
from shardraft.types import NO_HOST, HostId
from shardraft_router.core.exchange import Exchange, Lane
from shardraft_router.core.routing.links import SLOW_LEADER_US, Link, Links, LinkState

LONG_WAIT_MS: Final = 1_000
"""The lowest retry delay of an ``Overloaded`` error that indicates low disk space.

Leadership may then move to another host.
"""
_MOVED_AFTER_US: Final = 5_000_000
"""If redirects still name a leader that has been unreachable for this long, the shard map is refreshed.

The host may have a new address.
"""
_NAMED_LEADER_US: Final = 2_000_000
"""How long the leader that a redirect has named can explain a timeout. While it leads, each retry names it again."""
_QUICK_FAILURES: Final = 40
"""The number of consecutive failures to reach a new child shard's leader that do not increase the backoff.

Right after a split, the child shard is about to elect a leader.
"""


class ShardRoute:
    """The presumed leader of one shard, shared by the lanes for its writes and linearizable reads."""

    __slots__ = (
        "_exchange",
        "_links",
        "_named_leader",
        "_named_us",
        "_quick_failures",
        "epoch",
        "failures",
        "lanes",
        "leader",
        "redirects",
        "resume_us",
        "shard",
        "voters",
    )

    def __init__(self, shard: Shard, epoch: int, links: Links, exchange: Exchange) -> None:
        self._links = links
        self._exchange = exchange
        self.leader: HostId = NO_HOST
        self._named_leader: HostId = NO_HOST
        """The leader that the last ``NotLeader`` error has named, until a leader answers."""
        self._named_us = 0
        self.failures = 0
        """Consecutive failures to reach the leader. While it is not 0, each lane keeps only one request in flight."""
        self._quick_failures = 0
        self.redirects = 0
        """The number of leader hints that were followed since the leader last answered."""
        self.resume_us = 0
        """The end of the current backoff. Nothing is sent before this time."""
        self.lanes: tuple[Lane, ...] = ()
        """The lanes that use this route. They are flushed again once the leader is found."""
        self.follow_map(shard, epoch)

    def follow_map(self, shard: Shard, epoch: int) -> None:
        """Update the route from the shard's entry in a new map. The presumed leader is kept if it is still a voter."""
        self.shard = shard
        self.epoch = epoch
        voting = {*shard.membership.voters, *shard.membership.voters_outgoing}
        self.voters = tuple(member.host for member in shard.membership.members if member.replica in voting)
        if self.leader not in self.voters:
            # Guess the first voter. At bootstrap, the shards' first replicas are spread round-robin over the hosts, so
            # this is a reasonable guess.
            self.leader = self.voters[0]

    def follow_split(self, parent: ShardRoute) -> None:
        """Presume that the leader of ``parent`` also leads this new child shard.

        That host starts an election in the child right after the split.
        """
        self._quick_failures = _QUICK_FAILURES
        if parent.leader in self.voters:
            self.leader = parent.leader

    @property
    def searching(self) -> bool:
        return self.failures > 0

    def link(self, now_us: int) -> Link | None:
        """Return the link to the presumed leader, or None if nothing can be sent yet.

        After None, a later connection, reply or timer schedules the lane again.
        """
        if self.resume_us > now_us:
            self._exchange.wake_at(self.resume_us)
            return None
        link = self._links.of(self.leader)
        if link is not None:
            link.kept_us = now_us
            if link not in self._links.holds.leaders:
                self._links.keep(link, now_us)
        if link is None or (not link.up and self._is_unreachable(link, now_us)):
            self._links.keep_all_voters(now_us)
            # Any other voter may know the leader. Choose at random, because always choosing the same voter would get
            # stuck on one that is partitioned from the rest.
            others = [other for other in map(self._links.of, self.voters) if other is not None and other.up]
            if not others:
                if self._links.up_voters() or any(seed.up for seed in self._links.seeds):
                    self._exchange.map_is_stale = True  # The shard may have moved to the hosts that are reachable.
                return None
            link = self._exchange.random.choice(others)
            self.leader = link.host
        if not self._links.has_all_voters:
            self._exchange.check_at(now_us + SLOW_LEADER_US)
        return link if link.up else None

    def connected_links(self) -> list[Link]:
        """Return the connected links to the presumed leader and to the other voters, in that order."""
        links = map(self._links.of, dict.fromkeys((self.leader, *self.voters)))
        return [link for link in links if link is not None and link.up]

    def _is_unreachable(self, link: Link, now_us: int) -> bool:
        """Returns whether to ask another voter for the leader, instead of waiting for ``link`` to connect."""
        if link.state is LinkState.DOWN:
            return True
        if now_us < link.needed_us + SLOW_LEADER_US:
            self._exchange.wake_at(link.needed_us + SLOW_LEADER_US)
            return False
        return True

    def reached(self, link: Link) -> None:
        """Record that the host of ``link`` is the leader, because it sent a reply that only a leader can send."""
        self.leader, self._named_leader, self._quick_failures = link.host, NO_HOST, 0
        if self.failures or self.redirects or self.resume_us:
            self.failures = self.redirects = self.resume_us = 0
            for lane in self.lanes:
                self._exchange.queue(lane)

    def refused(self, link: Link, error: ShardraftError, now_us: int) -> None:
        """Choose the next host to try, after the host of ``link`` refused a request or its connection closed."""
        if link.host != self.leader:
            return  # Outdated: another refusal or reply has already changed the presumed leader.
        if isinstance(error, NotLeader):
            self._named_leader, self._named_us = error.leader, now_us
        if isinstance(error, NotLeader) and self._is_known(error.leader) and error.leader != link.host:
            self.leader = error.leader
            if error.leader not in self.voters or self._may_have_moved(error.leader, now_us):
                self._exchange.map_is_stale = True
            self.redirects += 1
            if self.redirects > self._exchange.limits.redirects_max:
                self._fail(now_us)
        else:
            if isinstance(error, NotLeader) and error.leader != NO_HOST and not self._is_known(error.leader):
                self._exchange.map_is_stale = True
            self._try_next(link.host)
            self._fail(now_us)

    def explain(self, cause: ShardraftError | None, now_us: int) -> ShardraftError | None:
        """Return the failure that a timeout should name: ``cause``, or the unreachable leader that lies behind it."""
        link = self._links.of(self._named_leader) if now_us <= self._named_us + _NAMED_LEADER_US else None
        is_redirect = isinstance(cause, NotLeader)
        if link is None or link.up or not (is_redirect or (cause is None and link.reason)):
            return cause
        return Unavailable(
            f"the leader of shard {self.shard.shard} is host {self._named_leader}, which this client cannot reach: "
            f"{link.endpoint}: {link.reason or 'not connected yet'}"
        )

    def try_another_host(self, link: Link) -> None:
        """Send the next request to a voter other than the host of ``link``.

        Leadership may move away from that host, as when it is low on disk space, and the new leader may accept the
        request.
        """
        if link.host == self.leader:
            self.redirects = 0
            self._try_next(link.host)

    def _try_next(self, host: HostId) -> None:
        # ``host`` may have become a voter since the last map, and so be missing from ``voters``.
        position = self.voters.index(host) if host in self.voters else -1
        self.leader = self.voters[(position + 1) % len(self.voters)]

    def _is_known(self, host: HostId) -> bool:
        """Returns whether the router has an address for ``host``.

        A shard's voters may have changed since the last map.
        """
        return self._links.of(host) is not None

    def _may_have_moved(self, host: HostId, now_us: int) -> bool:
        link = self._links.of(host)
        return link is not None and link.state is LinkState.DOWN and now_us > link.last_received_us + _MOVED_AFTER_US

    def _fail(self, now_us: int) -> None:
        self._links.keep_all_voters(now_us)
        self.failures += 1
        wait_us = self._exchange.back_off_us(max(1, self.failures - self._quick_failures))
        self.resume_us = max(self.resume_us, now_us + wait_us)
        self._exchange.wake_at(self.resume_us)


class LeaderTarget:
    """Directs one lane's requests to the leader, and pauses the lane after an ``Overloaded`` error.

    Each lane pauses separately. A leader that refuses writes may still answer reads, and its replies to one kind of
    request do not show that it has capacity for another.
    """

    __slots__ = ("_exchange", "_resume_us", "_route", "has_session")

    def __init__(self, route: ShardRoute, exchange: Exchange, has_session: bool = True) -> None:
        self.has_session = has_session
        """Whether the lane writes in a session. A closing router can end it only if the leader is still connected."""
        self._route = route
        self._exchange = exchange
        self._resume_us = 0

    @property
    def searching(self) -> bool:
        return self._route.searching

    def link(self, now_us: int) -> Link | None:
        """Return the link to the presumed leader, or None while this lane is paused or the route has no link."""
        if self._resume_us > now_us:
            self._exchange.wake_at(self._resume_us)
            return None
        return self._route.link(now_us)

    def reached(self, link: Link) -> None:
        link.expects_use |= self.has_session
        self._route.reached(link)

    def refused(self, link: Link, error: ShardraftError, now_us: int) -> None:
        if isinstance(error, Overloaded):
            wait_us = error.retry_after_ms * 1000 + self._exchange.back_off_us(1)
            self._resume_us = max(self._resume_us, now_us + wait_us)
            self._exchange.wake_at(self._resume_us)
            if error.retry_after_ms >= LONG_WAIT_MS:
                self._route.try_another_host(link)
        else:
            self._route.refused(link, error, now_us)
