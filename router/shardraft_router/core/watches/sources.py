"""Chooses the replica that a poller uses for each shard (docs/protocol/watches.md, "Without proofs").

A replica without a freshness proof may be cut off alone, so the router searches for one that has a proof. If none has,
the source is *resting*: it stays at its usual replica, and searches again only when that could have another result.
"""

from __future__ import annotations

from typing import Final

from shardraft.shards.shard_map import ShardMap
from shardraft.types import ShardId
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.replicas import Replicas, Search

AVOID_PERIODS: Final = 30
"""The time, in poll periods, for which a replica that failed a shard's polls is tried last."""
CHECK_US_MAX: Final = 6_000_000
"""The longest interval at which a resting source dials the unreachable voters, and looks for untried replicas."""
VOTER_SEARCH_US_MAX: Final = 120_000_000
"""The longest pause between two searches among the voters, while a majority of them is reachable."""
BRIEF_TRIES_MAX: Final = 2
FIREWALLED_TRIES_MAX: Final = 4
"""The most equally near learners that a search tries, unless it is a full one. Behind a firewall no voter can help."""
_ALL_TRIES: Final = 1 << 30
LEARNER_PROBE_US: Final = 20_000_000
"""How often a router probes one other learner, while its own reports that it is cut off alone."""
_JITTER_MIN: Final = 0.5
EARLY_SEARCH_US_MIN: Final = 40_000_000
"""Replaces ``FULL_SEARCH_US_MIN`` if the learner is cut off alone, or if nothing would show the end of the outage."""
FULL_SEARCH_US_MIN: Final = 300_000_000
FULL_SEARCH_US_MAX: Final = 1_800_000_000
"""The first and the longest pause between two searches among all replicas.

One new connection costs a learner as much as minutes of an idle watch.
"""


class ChangeSource:
    """The replica that all cohorts poll for one shard."""

    def __init__(self, shard: ShardId) -> None:
        self.link: Link | None = None
        self.learner: Link | None = None
        """The last learner that was chosen."""
        self.search = Search(shard, is_watch=True)
        self.failures = 0
        self.resume_us = 0
        self.trusted_us = 0
        """When the replica was chosen, or last replied with a freshness proof."""
        self.unproved: set[str] = set()
        """The endpoints that have replied without a proof since the last proof."""
        self.is_resting = False
        self.resting_since_us = 0
        self.is_cut_off_alone = False
        """While the source is resting, whether its learner reports that other learners may have a proof."""
        self.searched: set[str] = set()
        """While the source is resting, the endpoints that its searches have tried."""
        self.repeats = 0
        """The exponent of the backoff between searches."""


class ChangeSources:
    """The sources of one poller, whose poll period is ``hold_us``."""

    def __init__(self, replicas: Replicas, exchange: Exchange, hold_us: int) -> None:
        self._replicas = replicas
        self._exchange = exchange
        self._hold_us = hold_us
        self.shard_map: ShardMap | None = None
        self.by_shard: dict[ShardId, ChangeSource] = {}
        self.moves = 0
        """Counts the events after which a standing poll may have to end, such as a shard that leaves its replica."""
        self.left: dict[Link, None] = {}
        """The learners without a proof that a source has left for another, until their connections are released."""
        self._check_us = 0
        self._jitter = 0.0
        """The random factor of all pauses. Shards share it and ``_check_us``, so that they search together."""
        self._probed: Link | None = None
        """The learner that is being probed because of ``LEARNER_PROBE_US``."""
        self._probe_us = 0

    def of(self, shard: ShardId) -> ChangeSource:
        if shard not in self.by_shard:
            self.by_shard[shard] = ChangeSource(shard)
        return self.by_shard[shard]

    def choose(self, search: Search, now_us: int) -> Link | None:
        shard = None if self.shard_map is None else self.shard_map.shard_by_id(search.shard)
        search.holders = () if shard is None else [member.host for member in shard.membership.members]
        return self._replicas.choose(search, now_us)

    def link_for(self, shard: ShardId, now_us: int) -> Link | None:
        """Return the connected replica for ``shard``, or None if its polls must wait."""
        source = self.of(shard)
        if source.link is not None and source.link.up:
            source.link.used_us = now_us
            return source.link
        source.search.is_patient |= source.link is not None
        if now_us >= source.resume_us:
            link = self.choose(source.search, now_us)
            source.link, source.trusted_us = link, now_us
            if link is not None and link.tier:
                self._record_learner(source, link)
            if link is not None or source.search.is_waiting or not source.search.tried:
                return link
            if source.unproved and not source.is_resting:
                self._rest(source, now_us)
                return self.link_for(shard, now_us)
            source.search.tried.clear()  # Every replica has failed, so start again after a backoff.
            source.failures += 1
            source.resume_us = now_us + self._exchange.back_off_us(source.failures)
        self._exchange.wake_at(source.resume_us)
        return None

    def _record_learner(self, source: ChangeSource, link: Link) -> None:
        former, source.learner = source.learner, link
        self._replicas.ranking.released.discard(link)
        # Other failures are retried many times a second, which must not take a new connection each time.
        if former is not None and former is not link and former.endpoint in source.unproved and not source.failures:
            self.left[former] = None

    def release_left(self, now_us: int) -> None:
        """Disconnect from the learners in ``left``. A fleet searches at the same time, and would fill every learner."""
        used = {source.learner for source in self.by_shard.values()}
        for link in list(self.left):
            if link in used:
                del self.left[link]
            elif not link.pending:
                del self.left[link]
                self._replicas.release(link, now_us)

    # --- outcomes of polls

    def proved(self, source: ChangeSource, link: Link, now_us: int) -> None:
        source.trusted_us, source.failures = now_us, 0
        source.search.tried.clear()
        source.search.avoided.pop(link.endpoint, None)
        if source.unproved:
            source.unproved.clear()
            source.search.tries_max = 0
            self._replicas.restore_standby()
            source.is_resting, source.repeats = False, 0

    def unproved(self, source: ChangeSource, link: Link, has_advanced: bool, now_us: int) -> None:
        if link is not source.link:
            return
        if not source.unproved:
            source.search.tries_max = self._brief_tries_max()
        source.unproved.add(link.endpoint)
        source.failures = 0
        if source.is_resting:
            source.searched.add(link.endpoint)
            source.search.tried.clear()
            return
        if has_advanced:
            source.repeats = 0  # This replica may only lag, while the usual one receives nothing.
        self.leave(source, link, now_us)

    def leave(self, source: ChangeSource, link: Link, now_us: int) -> None:
        if link is source.link:
            source.link, source.search.is_patient = None, True
            self.moves += 1
            source.search.tried.add(link.endpoint)
            if link.up:  # Each futile return to this replica would delay the changes.
                source.search.avoided[link.endpoint] = now_us + AVOID_PERIODS * self._hold_us

    def _brief_tries_max(self) -> int:
        return BRIEF_TRIES_MAX if self._replicas.expects_voters() else FIREWALLED_TRIES_MAX

    def _rest(self, source: ChangeSource, now_us: int) -> None:
        source.is_resting, source.resting_since_us, source.is_cut_off_alone = True, now_us, False
        source.searched, source.search.tried = source.search.tried, set()
        source.search.tries_max = 0
        for endpoint in source.unproved:
            source.search.avoided.pop(endpoint, None)
        self._jitter = self._jitter or self._exchange.random.uniform(_JITTER_MIN, 1)
        self._check_us = now_us + self._hold_us
        self._probe_us = now_us + int(self._jitter * LEARNER_PROBE_US)

    # --- maintenance, at most once per poll period

    def review(self, shards: list[ShardId], now_us: int) -> bool:
        """Keep only the sources of ``shards``, and move them to better replicas. Returns whether a move is pending."""
        self.by_shard = {shard: self.of(shard) for shard in shards}
        resting = [source for source in self.by_shard.values() if source.is_resting]
        if alone := [source for source in resting if source.is_cut_off_alone]:
            self._probe_learners(alone, now_us)
        else:
            self._probed = None
        if resting and now_us >= self._check_us:
            resting_for_us = now_us - max([source.resting_since_us for source in resting])
            self._check_us = now_us + int(self._jitter * min(resting_for_us, CHECK_US_MAX))
            for source in resting:
                self._search_if_promising(source, now_us)
        is_moving = False
        for source in self.by_shard.values():
            if source.link is not None and not source.search.tried:
                best = self.choose(source.search, now_us)
                if best is not None and best is not source.link:
                    source.link = None
                    self.moves += 1
                is_moving |= source.link is None or source.search.is_waiting
        return is_moving

    def _probe_learners(self, resting: list[ChangeSource], now_us: int) -> None:
        """Probe the other learners in turn, and try one that does not say that it is cut off."""
        ranking, probed = self._replicas.ranking, self._probed
        if probed in ranking.probes.running or (probed is None and now_us < self._probe_us):
            return
        learners = [link for group in ranking.groups for link in group if link.tier]
        if probed is None:
            used = {source.link for source in resting}
            others = [link for link in learners if link not in used]
            self._probe_us = now_us + int(self._jitter * LEARNER_PROBE_US)
            if others:
                self._probed = min(others, key=lambda link: link.probed_us)
                ranking.probes.start(self._probed, now_us)
            return
        self._probed = None
        directory = None if probed.map_reply is None else probed.map_reply.directory
        if probed.reason or (directory is not None and directory.is_outdated):
            return
        for source in resting:
            if source.link is not None:
                source.is_resting, source.search.tries_max = False, _ALL_TRIES
                source.search.tried = (source.searched | {link.endpoint for link in learners}) - {probed.endpoint}
                self.leave(source, source.link, now_us)

    def _search_if_promising(self, source: ChangeSource, now_us: int) -> None:
        """Resume the search of a resting source, if a replica has become reachable or the backoff has ended."""
        link = source.link
        if link is None or not source.is_resting:
            return
        source.searched -= self._replicas.failed_endpoints()
        expired, is_full = self._expired(source, now_us)
        search = Search(source.search.shard, is_watch=True)
        search.tried, search.is_periodic = (source.searched - expired) | {link.endpoint}, True
        search.tries_max = _ALL_TRIES if is_full else self._brief_tries_max()
        # Without an untried replica, this dials the voters. One that answers is tried only at the next check, which
        # gives the usual replica time to get a proof.
        if self.choose(search, now_us) is not None or search.is_waiting:
            source.is_resting, source.repeats = False, source.repeats + 1 if expired else 0
            source.search.tried, source.search.tries_max = search.tried, search.tries_max
            self.leave(source, link, now_us)

    def _expired(self, source: ChangeSource, now_us: int) -> tuple[set[str], bool]:
        """Return the endpoints in ``searched`` that are due to be tried again, and whether a full search is due."""
        waited_us, doublings = int((now_us - source.resting_since_us) / self._jitter), min(source.repeats, 16)
        voters = self._replicas.voters_of(source.search)
        reachable = {link.endpoint for link in voters if not link.reason}
        if 2 * len(reachable) > len(voters):
            # An election may end at any moment, and no learner has a proof before the voters do.
            is_due = waited_us >= min(2 * self._hold_us << doublings, VOTER_SEARCH_US_MAX)
            return reachable if is_due else set(), False
        # A learner without a directory cannot ask its siblings, and a firewall may hide the return of the voters.
        reply = None if source.link is None else source.link.map_reply
        knows_voters = 2 * len([link for link in voters if link.map_reply is not None]) > len(voters)
        is_blind = not knows_voters and (reply is None or reply.directory is None)
        first_us = EARLY_SEARCH_US_MIN if source.is_cut_off_alone or is_blind else FULL_SEARCH_US_MIN
        is_due = waited_us >= min(first_us << doublings, FULL_SEARCH_US_MAX)
        return source.searched if is_due else set(), is_due
