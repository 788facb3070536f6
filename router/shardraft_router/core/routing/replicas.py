"""Which learners there are, and which replica is asked next for a read that needs no leader."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.errors import NotLeader, NotYet, ShardraftError, TooStale, Unimplemented
from shardraft.requests import Consistency, LearnerAddress
from shardraft.shards.lineage import NUMBERS_GAP, NUMBERS_PER_SECOND
from shardraft.types import HostId, Index, ShardId
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.freshness import UNKNOWN_INDEX, Demand
from shardraft_router.core.limits import RouterLimits
from shardraft_router.core.routing.links import Link, Links, LinkState
from shardraft_router.core.routing.route import ShardRoute

_NEAR_US: Final = 5_000
"""Replicas that answer within this are all equally near."""
_SLOW_ANSWERS: Final = 3
"""So many slow answers in a row are a long way, and no hiccup."""
_TRIES_PER_TIER: Final = 2
"""A replica and one sibling. If both are behind, the cause most likely lies above them."""
_CONNECTING_US: Final = 100_000
"""After a refusal, so long a connection is waited for before the next best replica is asked."""


class Replicas:
    """Chooses where stale reads go: learners of the highest tier in turn, else of lower tiers, else voters.

    A few learners are chosen and kept connected, so that a cluster with a thousand of them is not
    connected to by each of its clients; which few is drawn by lot, so that clients spread out.
    """

    def __init__(self, links: Links, exchange: Exchange) -> None:
        self._links = links
        self._exchange = exchange
        self._reports: dict[str, tuple[LearnerAddress, ...]] = {}
        self._lots: dict[str, float] = {}
        self._turn = 0
        self.needed = False
        """Whether a stale read was ever made; without one no learner is connected to."""
        self.chosen: list[Link] = []
        self.preferred: list[Link] = []
        """The one that the program named, if it did."""
        self.budget = FallbackBudget(exchange.limits)
        self._parents: list[HostId] = []
        """Of learners that refused; they are chosen as well."""
        self._avoided: dict[ShardId, dict[str, int]] = {}
        self._slow: dict[str, tuple[int, int]] = {}
        """By endpoint: how many answers in a row were slow, and the least that one took."""

    def report(self, reporter: Link, learners: Sequence[LearnerAddress]) -> None:
        """The host of ``reporter`` knows these below it, and no others."""
        self._reports[reporter.endpoint] = tuple(learners)
        self._drop_superseded(learners)
        reporter.surveyed = True
        self._slow.clear()  # Who is not asked would never be found to be quick again.
        for place in learners:
            link = self._links.at(place.endpoint)
            if not link.up:
                link.host = place.host
            if link.host == place.host:
                link.tier = place.tier
        self.choose()

    def _drop_superseded(self, learners: Sequence[LearnerAddress]) -> None:
        """A dead host never corrects its last report, so drop learners from it that have moved or been replaced."""
        addresses = {place.host: place.endpoint for place in learners}
        taken = set(addresses.values())
        for source, report in self._reports.items():
            if not self._links.at(source).up:
                kept = [
                    place
                    for place in report
                    if addresses.get(place.host) == (place.endpoint if place.endpoint in taken else None)
                ]
                self._reports[source] = tuple(kept)

    def known(self) -> tuple[LearnerAddress, ...]:
        """All learners that any host reported, each once, in order of tier and host id."""
        places = {place.host: place for report in self._reports.values() for place in report}
        return tuple(sorted(places.values(), key=lambda place: (place.tier, place.host)))

    def need(self) -> None:
        """A stale read was made."""
        if not self.needed:
            self.needed = True
            self.choose()

    def choose(self) -> None:
        """Work out the chosen learners again; the links changed, or a report came."""
        if not self.needed:
            return
        learners = [self._links.at(place.endpoint) for place in self.known()]
        learners += [seed for seed in self._links.seeds if seed.up and seed.tier > 0]
        for link in learners:
            self._lots.setdefault(link.endpoint, self._exchange.random.random())
        ranked = sorted(dict.fromkeys(learners), key=self._rank)[: self._exchange.limits.learners_max]
        if self._parents:
            ranked += [link for link in dict.fromkeys(learners) if link.host in self._parents and link not in ranked]
        if ranked != self.chosen:
            for link in ranked:
                if link not in self.chosen:
                    # It may have been let go a moment ago: a read that comes before the driver hears of this waits too.
                    self._links.revive(link.endpoint)
            self.chosen = ranked
            self._links.changed = True

    def _rank(self, link: Link) -> tuple[bool, int, float]:
        return link.state is LinkState.DOWN, -link.tier, self._lots[link.endpoint]

    def prefer(self, endpoint: str | None) -> None:
        """Ask the host or learner at ``endpoint`` before all others."""
        self.preferred = [] if endpoint is None else [self._links.at(endpoint)]
        self._links.changed = True
        if endpoint is not None:
            self._links.revive(endpoint)

    def next_link(self, tried: set[str], holders: Sequence[HostId] = ()) -> Link | None:
        """The link for the next read, none of ``tried``; None while one is expected soon, or none is left.

        ``holders`` are the voter hosts that have the shard, if not all will do. A learner that is still being connected
        to is waited for rather than passed over, and so is what the voter hosts, at first, have to tell about learners.
        """
        if self.preferred and self.preferred[0].endpoint not in tried and self.preferred_among(holders):
            return self.in_turn(self.preferred)
        if not self._is_surveyed():
            return None
        left = [link for link in self.chosen if link.endpoint not in tried and link.state is not LinkState.DOWN]
        if len(left) == 1:
            return left[0] if left[0].up else None
        if left:
            tier = max([link.tier for link in left])
            return self.in_turn([link for link in left if link.tier == tier])
        return self.in_turn([link for link in self.voters(holders) if link.endpoint not in tried])

    def in_turn(self, links: list[Link]) -> Link | None:
        """The next of those ``links`` that are up and not much farther away than the nearest."""
        ready = [link for link in links if link.up]
        if not ready:
            return None
        if self._slow:
            nearest_us = min([self._round_trip_us(link) for link in ready])
            ready = [link for link in ready if self._round_trip_us(link) <= 2 * nearest_us]
        self._turn += 1
        return ready[self._turn % len(ready)]

    def _round_trip_us(self, link: Link) -> int:
        answers, least_us = self._slow.get(link.endpoint, (0, 0))
        return least_us if answers >= _SLOW_ANSWERS else _NEAR_US

    def answered(self, link: Link, reads: int, took_us: int) -> None:
        """The replica at ``link`` answered so many ``reads`` in one reply."""
        if not self.is_fallback(link):
            self.budget.earn(reads)
        if took_us > _NEAR_US:
            answers, least_us = self._slow.get(link.endpoint, (0, took_us))
            self._slow[link.endpoint] = answers + 1, min(least_us, took_us)
        elif self._slow:
            self._slow.pop(link.endpoint, None)

    def avoid(self, shard: ShardId, link: Link, now_us: int) -> None:
        """It did not meet a demand: ask it last for a while, and have its parent at hand."""
        limits = self._exchange.limits
        avoided = self._avoided.setdefault(shard, {})
        is_news = link.endpoint not in avoided
        avoided[link.endpoint] = now_us + limits.replica_avoid_ms * 1000
        if is_news and link.tier > 1:
            for place in self.known():
                if place.host == link.host and place.parent not in self._parents:
                    self._parents = [*self._parents, place.parent][-limits.learners_max :]
                    self.choose()

    def avoided(self, shard: ShardId, now_us: int) -> set[str]:
        """The endpoints that lately did not meet a demand on ``shard``."""
        avoided = self._avoided.get(shard)
        if not avoided:
            return set()
        self._avoided[shard] = {endpoint: until_us for endpoint, until_us in avoided.items() if until_us > now_us}
        return set(self._avoided[shard])

    def preferred_among(self, holders: Sequence[HostId]) -> list[Link]:
        """The preferred link, unless it is down or a voter host without the shard."""
        alive = [link for link in self.preferred if link.state is not LinkState.DOWN]
        return [link for link in alive if not link.up or link.tier > 0 or not holders or link.host in holders]

    def learners(self) -> list[Link]:
        """The chosen learners that are not down."""
        return [link for link in self.chosen if link.state is not LinkState.DOWN]

    def voters(self, holders: Sequence[HostId]) -> list[Link]:
        """Those of ``holders`` that are up; else any host that is, since the map may be old."""
        voters = self._links.up_voters()
        holding = [link for link in voters if link.host in holders]
        return holding or voters or [seed for seed in self._links.seeds if seed.up]

    def is_fallback(self, link: Link) -> bool:
        """Whether a read at ``link`` burdens a voter host with what learners are there for."""
        return link.tier == 0 and link not in self.preferred and bool(self.learners())

    def _is_surveyed(self) -> bool:
        voters = (self._links.of(host) for host in self._links.voters)
        # A host without a link has lost its address to another process, and will never answer.
        return all(link is None or link.surveyed for link in voters)


class FallbackBudget:
    """A token bucket of the reads that may go to voters although there are learners.

    A tier takes more reads than the voters could. If they all came when it falls behind, writes would stop too.
    """

    __slots__ = ("_filled_us", "_limits", "_reads")

    def __init__(self, limits: RouterLimits) -> None:
        self._limits = limits
        self._reads = float(limits.fallback_burst_max)
        self._filled_us = 0

    def left(self, now_us: int) -> int:
        self._add((now_us - self._filled_us) * self._limits.fallbacks_per_second / 1e6)
        self._filled_us = now_us
        return int(self._reads)

    def earn(self, reads: int) -> None:
        """So many were answered without falling back."""
        self._add(reads * self._limits.fallback_percent / 100)

    def spend(self, reads: int) -> None:
        self._reads -= reads

    def _add(self, reads: float) -> None:
        if self._reads < self._limits.fallback_burst_max:
            self._reads = min(self._reads + reads, float(self._limits.fallback_burst_max))


class DemandTarget:
    """Where the reads of one shard with one demand go: a near replica, a sibling, a parent, a follower, the leader.

    When all have refused it begins anew after a wait. ``refusal`` is what a call gets whose deadline passes meanwhile.
    ``index`` is what the demand's token needs of this shard.
    """

    def __init__(self, demand: Demand, index: Index, route: ShardRoute, replicas: Replicas, exchange: Exchange) -> None:
        self._index = index
        self.refusal: ShardraftError | None = None
        self._demand = demand
        self._route = route
        self._replicas = replicas
        self._exchange = exchange
        self._tried: set[str] = set()
        self._older: set[str] = set()
        """Hosts whose program knows no demands. If one of them leads, a linearizable read there meets any."""
        self._failures = 0
        named = demand.indexes.get(route.shard.shard, 0)
        self._same_recovery_epoch = 0 if named == UNKNOWN_INDEX else named
        """The highest index that is known to be of the same life of the shard as the token; 0 without one."""
        self._refused_us = 0
        self._resume_us = 0

    @property
    def searching(self) -> bool:
        return False

    def link(self, now_us: int) -> Link | None:
        replicas = self._replicas
        if self._resume_us > now_us:
            self._exchange.wake_at(self._resume_us)
            return None
        avoided = replicas.avoided(self._route.shard.shard, now_us)
        if not self._tried and not avoided:
            return replicas.next_link(self._tried, self._route.voters)
        ranks = self._ranks(now_us)
        for passed_over in (self._tried | avoided, self._tried):
            for rank in ranks:
                left = [link for link in rank if link.endpoint not in passed_over]
                link = replicas.in_turn(left)
                if link is not None:
                    return link
                if left and now_us < self._refused_us + _CONNECTING_US:
                    self._exchange.wake_at(self._refused_us + _CONNECTING_US)
                    return None
        self._tried.clear()
        self._failures += 1
        self._resume_us = now_us + self._exchange.back_off_us(self._failures)
        self._exchange.wake_at(self._resume_us)
        return None

    def _ranks(self, now_us: int) -> list[list[Link]]:
        """Whom to ask, the best first."""
        replicas, route = self._replicas, self._route
        learners = replicas.learners()
        ranks = [replicas.preferred_among(route.voters)]
        for tier in sorted({link.tier for link in learners}, reverse=True):
            siblings = [link for link in learners if link.tier == tier]
            if sum([link.endpoint in self._tried for link in siblings]) < _TRIES_PER_TIER:
                ranks.append(siblings)
        if not learners or replicas.budget.left(now_us) > 0:
            voters = replicas.voters(route.voters)
            ranks += [[link for link in voters if link.host != route.leader], voters]
        return ranks

    def calls_max(self, link: Link, now_us: int) -> int:
        """How many calls the next request to ``link`` may carry."""
        if self._replicas.is_fallback(link):
            return max(1, self._replicas.budget.left(now_us))
        return self._exchange.limits.read_keys_max

    def terms(self, link: Link, calls: int) -> tuple[Consistency, int, Index]:
        """Consistency, age and index for a request with so many ``calls`` that leaves for ``link`` now."""
        if self._replicas.is_fallback(link):
            self._replicas.budget.spend(calls)
        if link.endpoint in self._older:
            return Consistency.LINEARIZABLE, 0, 0
        frontier = self._exchange.frontier
        index = frontier.with_seen(self._index, self._route.shard.shard) if self._demand.is_causal else self._index
        if index == UNKNOWN_INDEX:
            return Consistency.BOUNDED, 0, self._same_recovery_epoch
        if self._same_recovery_epoch and index >= max(NUMBERS_GAP, self._same_recovery_epoch + NUMBERS_PER_SECOND):
            # A recovery may lie between the token and what the router has seen. The replica can tell if it gets the
            # lower index, and a linearizable read covers the higher.
            return Consistency.BOUNDED, 0, self._same_recovery_epoch
        age_us_max = self._demand.age_us_max
        if age_us_max is not None:
            return Consistency.BOUNDED, age_us_max, index
        return Consistency.AT_LEAST_IN_EPOCH if frontier.may_split else Consistency.AT_LEAST, 0, index

    def met_at(self, index: Index) -> None:
        """A replica that had applied ``index`` met the demand."""
        if self._same_recovery_epoch:
            self._same_recovery_epoch = max(self._same_recovery_epoch, index)

    def reached(self, link: Link) -> None:
        self._tried.clear()
        if not self._replicas.is_fallback(link):
            self._failures = 0
            self.refusal = None

    def refused(self, link: Link, error: ShardraftError, now_us: int) -> None:
        if isinstance(error, Unimplemented) and link.tier == 0 and link.endpoint not in self._older:
            self._older.add(link.endpoint)
            return
        self._older.discard(link.endpoint)  # It may have been upgraded.
        self._tried.add(link.endpoint)
        self._refused_us = now_us
        self._replicas.avoid(self._route.shard.shard, link, now_us)
        if isinstance(error, (TooStale, NotYet)):
            self.refusal = error
        elif isinstance(error, NotLeader):
            self._exchange.map_is_old = True  # The replica may have moved to another host.
