"""Chooses the replica that a poller uses for each shard (docs/protocol/watches.md, "Without proofs").

A source leaves a replica that fails at once. It leaves one that answers only for a replica that has passed a check of
the ``ProofSearch``, or while it has no proof to lose.
"""

from __future__ import annotations

from typing import Final

from shardraft.types import NEVER_US, Revision, ShardId
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.proof_search import ProofNeed
from shardraft_router.core.routing.replicas import WATCH_CONNECT_WAIT_US, Replicas, Search
from shardraft_router.core.watches.cohorts import CohortCursor

AVOID_PERIODS: Final = 30
"""The time, in poll periods, for which a replica that failed a shard's polls is tried last."""


class ChangeSource:
    """The replica that all cohorts poll for one shard."""

    def __init__(self, shard: ShardId, age_us_max: int) -> None:
        self.link: Link | None = None
        self.search = Search(shard, is_watch=True)
        self.need = ProofNeed(shard, age_us_max)
        self.failures = 0
        self.resume_us = 0
        self.trusted_us = 0
        """When the replica was chosen, or last replied with a freshness proof."""
        self.is_unproved = False
        """Whether the replica answers, but has no proof."""
        self.advanced_us = -NEVER_US
        """When a reply without a proof last had a later revision."""
        self.is_cut_off_alone = False
        """Whether the learner reports that other learners may have a proof."""
        self.left_endpoint = ""
        """The replica that the source last left for lack of a proof."""
        self.better: Link | None = None
        """The replica that ranks before ``link``, and has been asked for a proof."""


class ChangeSources:
    """The sources of one poller, whose poll period is ``hold_us``, and which accepts proofs up to ``age_us_max``."""

    def __init__(self, replicas: Replicas, exchange: Exchange, hold_us: int, age_us_max: int) -> None:
        self._replicas = replicas
        self._proofs = replicas.proof_search
        self._exchange = exchange
        self._hold_us = hold_us
        self._age_us_max = age_us_max
        self.by_shard: dict[ShardId, ChangeSource] = {}
        self.moves = 0
        """Counts the events after which a standing poll may have to end, such as a shard that leaves its replica."""
        self._finds = 0

    def of(self, shard: ShardId) -> ChangeSource:
        if shard not in self.by_shard:
            self.by_shard[shard] = ChangeSource(shard, self._age_us_max)
        return self.by_shard[shard]

    def keep_only(self, shards: list[ShardId]) -> None:
        kept = {shard: self.of(shard) for shard in shards}
        for shard, source in self.by_shard.items():
            if shard not in kept:
                self._proofs.remove(source.need)
        self.by_shard = kept

    def stop_searching(self) -> None:
        for source in self.by_shard.values():
            source.is_unproved = False
            self._proofs.remove(source.need)

    def choose(self, search: Search, now_us: int) -> Link | None:
        search.holders = self._replicas.holders_of(search.shard)
        return self._replicas.choose(search, now_us)

    def link_for(self, shard: ShardId, now_us: int) -> Link | None:
        """Return the connected replica for ``shard``, or None if its polls must wait."""
        source = self.of(shard)
        if source.link is not None and source.link.up:
            self._replicas.use_for_watch(source.link, now_us)
            return source.link
        source.search.is_patient |= source.link is not None
        # The next replica in the ranking usually takes over. The search begins only if that is overdue.
        self._proofs.add(source.need, now_us + 3 * WATCH_CONNECT_WAIT_US // 2, now_us)
        if now_us >= source.resume_us:
            link = self.choose(source.search, now_us)
            source.link, source.trusted_us, source.is_unproved = link, now_us, False
            source.need.is_trying = link is not None and not source.failures
            if link is not None or source.search.is_waiting or not source.search.tried:
                return link
            source.search.tried.clear()  # Every replica has failed, so start again after a backoff.
            source.failures += 1
            source.resume_us = now_us + self._exchange.back_off_us(source.failures)
        self._exchange.wake_at(source.resume_us)
        return None

    @property
    def has_finds(self) -> bool:
        return self._finds != self._proofs.finds

    def take_finds(self, now_us: int) -> list[Link]:
        """Move to the replicas that have passed a check. Returns the replicas without a proof that were left."""
        self._finds = self._proofs.finds
        left: dict[Link, None] = {}
        for source in self.by_shard.values():
            found, former = source.need.found, source.link
            if found is None:
                continue
            if former is not None and source.is_unproved:
                left[former], source.left_endpoint = None, former.endpoint
                self._avoid(source, former, self._hold_us, now_us)
            source.link, source.trusted_us, source.is_unproved = found, now_us, False
            source.need.found = source.better = None
            self.moves += 1
        for link in left:
            if not any(source.link is link for source in self.by_shard.values()):
                self._replicas.release(link)
        return list(left)

    def has_tried_all(self, shard: ShardId, now_us: int) -> bool:
        return self._proofs.has_tried_all(self.of(shard).need, now_us)

    # --- outcomes of polls

    def proved(self, source: ChangeSource, link: Link, now_us: int) -> None:
        source.trusted_us, source.failures = now_us, 0
        source.is_unproved = source.is_cut_off_alone = False
        source.search.tried.clear()
        source.search.avoided.pop(link.endpoint, None)
        self._proofs.remove(source.need)
        self._proofs.record_proof(now_us)

    def unproved(self, source: ChangeSource, link: Link, after: Revision, revision: Revision, now_us: int) -> None:
        """Record a reply without a proof, with the changes from ``after`` up to ``revision``."""
        if link is not source.link:
            return
        source.is_unproved, source.failures = True, 0
        source.search.tried.clear()
        if revision > after:
            source.advanced_us = now_us
        self._proofs.add(source.need, now_us, now_us)
        if now_us >= source.need.search_us:
            source.need.asked.add(link)
        source.need.revision = max(after, revision, source.need.revision or 0)

    def reported_with_proof(self, cursors: list[CohortCursor], link: Link, now_us: int) -> None:
        """End the searches that another cohort's failure has started. A standing poll gets no reply that would."""
        for cursor in cursors if self._proofs.needs else []:
            source = self.of(cursor.shard)
            if source.link is link:
                self._proofs.remove(source.need)
        self._proofs.record_proof(now_us)

    def reported_without_proof(self, source: ChangeSource, is_cut_off_alone: bool, now_us: int) -> None:
        if is_cut_off_alone and not source.is_cut_off_alone:
            self._proofs.hurry(now_us)
        source.is_cut_off_alone = is_cut_off_alone

    def leave(self, source: ChangeSource, link: Link, now_us: int) -> None:
        if link is source.link:
            source.link, source.is_unproved, source.search.is_patient = None, False, True
            self.moves += 1
            source.search.tried.add(link.endpoint)
            if link.up:  # Each futile return to this replica would delay the changes.
                self._avoid(source, link, self._hold_us, now_us)

    def _avoid(self, source: ChangeSource, link: Link, period_us: int, now_us: int) -> None:
        avoided = {endpoint: until_us for endpoint, until_us in source.search.avoided.items() if now_us < until_us}
        avoided[link.endpoint] = now_us + AVOID_PERIODS * period_us
        source.search.avoided = avoided

    # --- maintenance, at most once per poll period

    def review(self, now_us: int) -> bool:
        """Move the sources to replicas that rank higher. Returns whether a move is pending."""
        is_moving = False
        for source in self.by_shard.values():
            if source.link is not None and not source.search.tried:
                is_moving |= source.need.checks > 0 or self._approach_best(source, now_us)
        return is_moving

    def _approach_best(self, source: ChangeSource, now_us: int) -> bool:
        refused, source.better = source.better, None
        if refused is not None:
            # The short period of an in-memory replica must not cause a new connection many times a second.
            self._avoid(source, refused, self._exchange.limits.watch_hold_ms * 1000, now_us)
            if not refused.pending:
                self._replicas.release(refused)
        is_idle = source.is_unproved and now_us >= source.advanced_us + self._age_us_max
        if is_idle:
            source.search.avoided.pop(source.left_endpoint, None)
        best = self.choose(source.search, now_us)
        if best is None or best is source.link:
            return source.search.is_waiting
        if is_idle:  # A fleet spends an outage at its usual replicas, over which it is spread evenly.
            source.link = None
            self.moves += 1
        elif source.need not in self._proofs.needs:
            source.better = best
            self._proofs.check(source.need, best, now_us)
        return True
