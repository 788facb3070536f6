"""Tracks the learners of the cluster, and chooses the replica for each read that does not need the leader."""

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
"""Replicas that reply within this time are treated as equally near."""
_SLOW_ANSWERS: Final = 3
"""A replica is treated as distant after this many consecutive slow replies, so that one outlier has no effect."""
_TRIES_PER_TIER: Final = 2
"""The most learners of one tier that a read tries.

If that many are too stale, the cause is probably higher in the read tree.
"""
_CONNECTING_US: Final = 100_000
"""After a refusal, how long a read waits for a better replica to connect before it tries the next best."""


class Replicas:
    """Chooses the replica for stale reads: learners of the highest tier round-robin, then lower tiers, then voters.

    The router stays connected to only a few learners, so that it does not open a thousand connections in a large
    cluster. They are chosen at random, so that clients spread over all learners.
    """

    def __init__(self, links: Links, exchange: Exchange) -> None:
        self._links = links
        self._exchange = exchange
        self._reports: dict[str, tuple[LearnerAddress, ...]] = {}
        self._tiebreakers: dict[str, float] = {}
        self._rotation = 0
        self.needed = False
        """Whether the router has made a read that does not need the leader. Until then it connects to no learner."""
        self.chosen: list[Link] = []
        """The learners that the router stays connected to."""
        self.preferred: list[Link] = []
        """The link to the replica that the application prefers, or an empty list if there is no preference."""
        self.favored: list[Link] | None = None
        """While a part of an ordered page chooses its replica, the links that the page already uses.

        They go before the rotation, so that the shards of one page share a request.
        """
        self.budget = FallbackBudget(exchange.limits)
        self._parents: list[HostId] = []
        """The parents of learners that refused a read. They are added to ``chosen``."""
        self._avoided: dict[ShardId, dict[str, int]] = {}
        """For each shard, the endpoints that recently refused a read, and until when each is tried last."""
        self._slow: dict[str, tuple[int, int]] = {}
        """For each endpoint, the number of consecutive slow replies, and the lowest latency among them."""

    def report(self, reporter: Link, learners: Sequence[LearnerAddress]) -> None:
        """Replace the list of learners that are below the host of ``reporter`` in the read tree."""
        self._reports[reporter.endpoint] = tuple(learners)
        self._drop_superseded(learners)
        reporter.has_reported = True
        self._slow.clear()  # Slow replicas get no reads, so only a reset can reveal that they are fast again.
        for address in learners:
            link = self._links.at(address.endpoint)
            if not link.up:
                link.host = address.host
            if link.host == address.host:
                link.tier = address.tier
        self.choose()

    def _drop_superseded(self, learners: Sequence[LearnerAddress]) -> None:
        """Remove outdated learner addresses from the last reports of disconnected hosts, which cannot update them.

        An address is outdated if ``learners`` has the same learner at another endpoint, or another learner at its
        endpoint.
        """
        addresses = {address.host: address.endpoint for address in learners}
        taken = set(addresses.values())
        for source, report in self._reports.items():
            if not self._links.at(source).up:
                kept = [
                    address
                    for address in report
                    if addresses.get(address.host) == (address.endpoint if address.endpoint in taken else None)
                ]
                self._reports[source] = tuple(kept)

    def known(self) -> tuple[LearnerAddress, ...]:
        """Return all learners that any host has reported, without duplicates, sorted by tier and host id."""
        addresses = {address.host: address for report in self._reports.values() for address in report}
        return tuple(sorted(addresses.values(), key=lambda address: (address.tier, address.host)))

    def need(self) -> None:
        """Start connecting to learners, because the router has made a read that does not need the leader."""
        if not self.needed:
            self.needed = True
            self.choose()

    def choose(self) -> None:
        """Recompute ``chosen`` after a change of the links or a new report of learners."""
        if not self.needed:
            return
        learners = [self._links.at(address.endpoint) for address in self.known()]
        learners += [seed for seed in self._links.seeds if seed.up and seed.tier > 0]
        for link in learners:
            self._tiebreakers.setdefault(link.endpoint, self._exchange.random.random())
        ranked = sorted(dict.fromkeys(learners), key=self._rank)[: self._exchange.limits.learners_max]
        if self._parents:
            ranked += [link for link in dict.fromkeys(learners) if link.host in self._parents and link not in ranked]
        if ranked != self.chosen:
            for link in ranked:
                if link not in self.chosen:
                    # The link may just have been dropped. Mark it as connecting at once, so that a read waits for it
                    # even before the driver has been notified.
                    self._links.reactivate(link.endpoint)
            self.chosen = ranked
            self._links.changed = True

    def _rank(self, link: Link) -> tuple[bool, int, float]:
        return link.state is LinkState.DOWN, -link.tier, self._tiebreakers[link.endpoint]

    def prefer(self, endpoint: str | None) -> None:
        """Try the host or learner at ``endpoint`` before all others. None removes the preference."""
        self.preferred = [] if endpoint is None else [self._links.at(endpoint)]
        self._links.changed = True
        if endpoint is not None:
            self._links.reactivate(endpoint)

    def next_link(self, tried: set[str], holders: Sequence[HostId] = ()) -> Link | None:
        """Return the link for the next read, excluding ``tried``; None if the read should wait, or no link is left.

        ``holders`` are the voter hosts that have a replica of the shard; empty allows any voter. A read waits for a
        learner that is still connecting rather than skip it, and also waits for the voter hosts' first reports of
        learners.
        """
        if self.preferred and self.preferred[0].endpoint not in tried and self.preferred_among(holders):
            return self.round_robin(self.preferred)
        if not self._have_voters_reported():
            return None
        left = [link for link in self.chosen if link.endpoint not in tried and link.state is not LinkState.DOWN]
        if len(left) == 1:
            return left[0] if left[0].up else None
        if left:
            tier = max([link.tier for link in left])
            return self.round_robin([link for link in left if link.tier == tier])
        return self.round_robin([link for link in self.voters(holders) if link.endpoint not in tried])

    def round_robin(self, links: list[Link]) -> Link | None:
        """Return the next of ``links`` in rotation, skipping those that are not up or are much slower than the
        fastest.
        """
        ready = [link for link in links if link.up]
        if not ready:
            return None
        if self._slow:
            nearest_us = min([self._round_trip_us(link) for link in ready])
            ready = [link for link in ready if self._round_trip_us(link) <= 2 * nearest_us]
        if self.favored:
            for link in self.favored:
                if link in ready:
                    return link
        self._rotation += 1
        return ready[self._rotation % len(ready)]

    def _round_trip_us(self, link: Link) -> int:
        answers, least_us = self._slow.get(link.endpoint, (0, 0))
        return least_us if answers >= _SLOW_ANSWERS else _NEAR_US

    def answered(self, link: Link, reads: int, took_us: int) -> None:
        """Record that the replica at ``link`` answered this many ``reads`` in one reply, after ``took_us``."""
        if not self.is_fallback(link):
            self.budget.earn(reads)
        if took_us > _NEAR_US:
            answers, least_us = self._slow.get(link.endpoint, (0, took_us))
            self._slow[link.endpoint] = answers + 1, min(least_us, took_us)
        elif self._slow:
            self._slow.pop(link.endpoint, None)

    def avoid(self, shard: ShardId, link: Link, now_us: int) -> None:
        """Try ``link`` last for a while, because it did not satisfy a demand on ``shard``.

        Also connect to its parent.
        """
        limits = self._exchange.limits
        avoided = self._avoided.setdefault(shard, {})
        is_new = link.endpoint not in avoided
        avoided[link.endpoint] = now_us + limits.replica_avoid_ms * 1000
        if is_new and link.tier > 1:
            for address in self.known():
                if address.host == link.host and address.parent not in self._parents:
                    self._parents = [*self._parents, address.parent][-limits.learners_max :]
                    self.choose()

    def avoided(self, shard: ShardId, now_us: int) -> set[str]:
        """Return the endpoints that recently failed to satisfy a demand on ``shard``."""
        avoided = self._avoided.get(shard)
        if not avoided:
            return set()
        self._avoided[shard] = {endpoint: until_us for endpoint, until_us in avoided.items() if until_us > now_us}
        return set(self._avoided[shard])

    def preferred_among(self, holders: Sequence[HostId]) -> list[Link]:
        """Return the preferred link in a list, which is empty if the link is down or is to a voter not in
        ``holders``.
        """
        alive = [link for link in self.preferred if link.state is not LinkState.DOWN]
        return [link for link in alive if not link.up or link.tier > 0 or not holders or link.host in holders]

    def learners(self) -> list[Link]:
        """Return the chosen learners that are not down."""
        return [link for link in self.chosen if link.state is not LinkState.DOWN]

    def voters(self, holders: Sequence[HostId]) -> list[Link]:
        """Return the connected voters in ``holders``.

        If there are none, return any connected host: the map may be outdated.
        """
        voters = self._links.up_voters()
        holding = [link for link in voters if link.host in holders]
        return holding or voters or [seed for seed in self._links.seeds if seed.up]

    def is_fallback(self, link: Link) -> bool:
        """Returns whether a read at ``link`` is a fallback: it goes to a voter host although learners are available."""
        return link.tier == 0 and link not in self.preferred and bool(self.learners())

    def _have_voters_reported(self) -> bool:
        voters = (self._links.of(host) for host in self._links.voters)
        # Do not wait for a host without a link. Another process answers at its address, so it will never report.
        return all(link is None or link.has_reported for link in voters)


class FallbackBudget:
    """A token bucket that limits the reads that fall back to voters although there are learners.

    A tier of learners serves more reads than the voters could. If all those reads fell back when the tier lags, they
    would overload the voters and stop writes too.
    """

    __slots__ = ("_filled_us", "_limits", "_reads")

    def __init__(self, limits: RouterLimits) -> None:
        self._limits = limits
        self._reads = float(limits.fallback_burst_max)
        self._filled_us = 0

    def left(self, now_us: int) -> int:
        """Refill the bucket, and return the number of fallback reads that it allows."""
        self._add((now_us - self._filled_us) * self._limits.fallbacks_per_second / 1e6)
        self._filled_us = now_us
        return int(self._reads)

    def earn(self, reads: int) -> None:
        """Add to the budget for this many ``reads`` that were answered without a fallback."""
        self._add(reads * self._limits.fallback_percent / 100)

    def spend(self, reads: int) -> None:
        self._reads -= reads

    def _add(self, reads: float) -> None:
        if self._reads < self._limits.fallback_burst_max:
            self._reads = min(self._reads + reads, float(self._limits.fallback_burst_max))


class DemandTarget:
    """Chooses the replica for the reads of one shard that share a staleness bound or causal token (a ``Demand``).

    It tries a near learner, another of the same tier, a parent learner, a follower and then the leader. If all refuse,
    it starts again after a backoff.
    """

    def __init__(self, demand: Demand, index: Index, route: ShardRoute, replicas: Replicas, exchange: Exchange) -> None:
        self._index = index
        """The applied index that a replica of this shard needs to satisfy the reads' causal token."""
        self.refusal: ShardraftError | None = None
        """The last ``TooStale`` or ``NotYet`` error. A call fails with it if its deadline passes."""
        self._demand = demand
        self._route = route
        self._replicas = replicas
        self._exchange = exchange
        self._tried: set[str] = set()
        self._old_endpoints: set[str] = set()
        """Endpoints whose version does not support staleness bounds or causal tokens.

        They get a linearizable read instead, which is always fresh enough, but succeeds only if the host is the leader.
        """
        self._failures = 0
        named = demand.indexes.get(route.shard.shard, 0)
        self._same_recovery_index = 0 if named == UNKNOWN_INDEX else named
        """The highest log index known to follow the causal token's index with no forced recovery in between.

        It is 0 if the token has no index for this shard.
        """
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
        for skipped in (self._tried | avoided, self._tried):
            for rank in ranks:
                left = [link for link in rank if link.endpoint not in skipped]
                link = replicas.round_robin(left)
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
        """Return the candidate links in groups, from the most preferred group to the least."""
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
        """Return the maximum number of calls in the next request to ``link``."""
        if self._replicas.is_fallback(link):
            return max(1, self._replicas.budget.left(now_us))
        return self._exchange.limits.read_keys_max

    def read_options(self, link: Link, calls: int) -> tuple[Consistency, int, Index]:
        """Return the consistency, maximum age and minimum index for a request of ``calls`` calls to ``link``.

        A fallback to a voter is charged to the budget.
        """
        if self._replicas.is_fallback(link):
            self._replicas.budget.spend(calls)
        if link.endpoint in self._old_endpoints:
            return Consistency.LINEARIZABLE, 0, 0
        frontier = self._exchange.frontier
        index = frontier.with_seen(self._index, self._route.shard.shard) if self._demand.is_causal else self._index
        if index == UNKNOWN_INDEX:
            return Consistency.BOUNDED, 0, self._same_recovery_index
        if self._same_recovery_index and index >= max(NUMBERS_GAP, self._same_recovery_index + NUMBERS_PER_SECOND):
            # The index that the router has seen is so far above the token's that a forced recovery may have happened in
            # between. Send the lower index, from which the replica can detect a recovery. A maximum age of 0 makes the
            # read linearizable, so it still includes the higher index.
            return Consistency.BOUNDED, 0, self._same_recovery_index
        age_us_max = self._demand.age_us_max
        if age_us_max is not None:
            return Consistency.BOUNDED, age_us_max, index
        return Consistency.AT_LEAST_IN_EPOCH if frontier.may_split else Consistency.AT_LEAST, 0, index

    def met_at(self, index: Index) -> None:
        """Record that a replica with applied index ``index`` satisfied the demand."""
        if self._same_recovery_index:
            self._same_recovery_index = max(self._same_recovery_index, index)

    def reached(self, link: Link) -> None:
        self._tried.clear()
        if not self._replicas.is_fallback(link):
            self._failures = 0
            self.refusal = None

    def refused(self, link: Link, error: ShardraftError, now_us: int) -> None:
        if isinstance(error, Unimplemented) and link.tier == 0 and link.endpoint not in self._old_endpoints:
            self._old_endpoints.add(link.endpoint)
            return
        self._old_endpoints.discard(link.endpoint)  # The host may have been upgraded.
        self._tried.add(link.endpoint)
        self._refused_us = now_us
        self._replicas.avoid(self._route.shard.shard, link, now_us)
        if isinstance(error, (TooStale, NotYet)):
            self.refusal = error
        elif isinstance(error, NotLeader):
            self._exchange.map_is_stale = True  # The replica may have moved to another host.
