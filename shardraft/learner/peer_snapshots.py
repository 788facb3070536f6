"""Who sends a child the full copy that it needs: a sibling where one can, so that the parent sends about one.

Each child that holds the shard lends it to one sibling at a time, so those who hold it double with each round. A child
that was referred attaches again when it is done, or has failed.
"""

from __future__ import annotations

import attrs

from shardraft.config import Limits
from shardraft.learner.messages import HEALING_LEVEL, Referral, ReferralReason
from shardraft.learner.shard_feed import Cursor, CursorState, Link, ShardFeed
from shardraft.types import ShardId


@attrs.define(slots=True, eq=False)
class _Need:
    """A cursor that waits for a copy. Once ``is_begun``, ``lender`` sends it, or else this host."""

    cursor: Cursor
    since_us: int
    is_begun: bool = False
    lender: Link | None = None


class PeerSnapshots:
    """The copies that the children in ``links`` need."""

    def __init__(self, limits: Limits, shards: dict[ShardId, ShardFeed], links: dict[int, Link]) -> None:
        self.needs: dict[ShardId, dict[int, _Need]] = {}
        self._limits = limits
        self._shards = shards
        self._links = links

    def want(self, shard: ShardId, connection: int, now_us: int) -> None:
        """The next entry of that child is compacted here."""
        self.needs.setdefault(shard, {})[connection] = _Need(self._links[connection].cursors[shard], now_us)

    def arrange(self, now_us: int) -> list[tuple[int, ShardId]]:
        """Refer whoever can be referred; returns the copies that this host is to send itself."""
        own: list[tuple[int, ShardId]] = []
        for shard, needs in tuple(self.needs.items()):
            for connection, need in tuple(needs.items()):
                cursor = need.cursor
                if cursor.link.cursors.get(shard) is not cursor or cursor.place is not CursorState.COPYING:
                    del needs[connection]
            if needs:
                self._arrange(self._shards[shard], list(needs.values()), own, now_us)
            else:
                del self.needs[shard]
        return own

    def _arrange(self, feed: ShardFeed, needs: list[_Need], own: list[tuple[int, ShardId]], now_us: int) -> None:
        limits, shard = self._limits, feed.shard
        holders = [link for link in self._links.values() if _takes_part(link) and link.endpoint and feed.holds(link)]
        busy = {need.lender.child for need in needs if need.lender is not None}
        sending = sum([need.is_begun and need.lender is None for need in needs])
        for need in needs:
            if need.is_begun:
                continue
            link, asked = need.cursor.link, need.cursor.lenders
            if _takes_part(link) and len(asked) < limits.snapshot_referrals_max:
                lenders = [holder for holder in holders if holder.child not in asked]
                free = [lender for lender in lenders if lender.child not in busy]
                if free:
                    lender = free[(link.child + shard) % len(free)]
                    need.is_begun, need.lender, need.cursor.lenders = True, lender, (*asked, lender.child)
                    busy.add(lender.child)
                    link.post(Referral(ReferralReason.SNAPSHOT, shard, (lender.endpoint,)))
                    continue
                # One sibling behind a slow link must not hold all others up.
                is_overdue = (
                    now_us - need.since_us >= limits.snapshot_queue_ms_max * 1000 and sending < limits.snapshots_max
                )
                if (lenders or sending) and not is_overdue:
                    continue
            need.is_begun = True
            sending += 1
            own.append((link.connection, shard))


def _takes_part(link: Link) -> bool:
    return link.level >= HEALING_LEVEL and not link.is_guest
