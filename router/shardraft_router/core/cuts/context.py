"""What reads at cuts use of the router's core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shardraft.kv.cuts.cut import ByName
from shardraft.requests.cuts import decode_needs
from shardraft.shards.parts import holds_shard
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import Index, ShardId
from shardraft_router.core.arguments import Given
from shardraft_router.core.calls import Call, HostCall, ReadGroup, RequestFactory
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.routing.links import Link, Links, LinkState
from shardraft_router.core.routing.round_trips import near_limit_us
from shardraft_router.core.scans.cursors import PageReader
from shardraft_router.core.tasks import CoreTasks, Steps


class CutContext:
    """The state that the reads of one router share."""

    def __init__(self, exchange: Exchange, links: Links, tasks: CoreTasks) -> None:
        self.exchange = exchange
        self.tasks = tasks
        self._links = links
        self._needs: dict[ShardId, tuple[bytes, int, dict[ShardId, Index]]] = {}
        """Each shard's last older needs: encoded, and decoded under the map of that epoch. They rarely change."""
        self.highest_needs: dict[ShardId, Index] = {}
        """For each shard, the highest index that ``needs_of`` has returned."""

    def needs_of(self, shard: ShardId, encoded: bytes, shard_map: ShardMap) -> list[dict[ShardId, Index]]:
        """Return the indexes that a reply of ``shard`` needs in other shards. Raises ``ValueError``.

        A reply begins with the older needs, which may name all shards. Those of the recent parts on its keys follow.
        """
        known = self._needs.get(shard)
        if known is None or known[1] != shard_map.epoch or not encoded.startswith(known[0]):
            older, end = decode_needs(encoded, 0)
            known = encoded[:end], shard_map.epoch, self._by_shard(shard, older, shard_map)
            self._needs[shard] = known
        needs, start = [known[2]], len(known[0])
        while start < len(encoded):
            recent, start = decode_needs(encoded, start)
            needs.append(self._by_shard(shard, recent, shard_map))
        return needs

    def _by_shard(self, shard: ShardId, by_name: ByName, shard_map: ShardMap) -> dict[ShardId, Index]:
        needs: dict[ShardId, Index] = {}
        for name, index in by_name.items():
            owner = shard_map.shard_of(name).shard
            if owner != shard and index > needs.get(owner, 0):
                needs[owner] = index
                self.highest_needs[owner] = max(index, self.highest_needs.get(owner, 0))
        return needs

    def substitutes_for(self, home: str, shard: Shard) -> list[str]:
        """Return the endpoints that may continue a scan of ``shard`` instead of ``home``, the connected ones first.

        Other learners take a learner's place before the voters do, which may be down or out of reach.
        """
        known, links = self._links.by_endpoint, list[Link]()
        if home in known and known[home].tier:
            learners = [link for link in known.values() if link.tier and not link.has_departed]
            links = sorted(learners, key=_is_disconnected)[: self.exchange.limits.learners_max]
        links += [voter for member in shard.membership.members if (voter := self._links.of(member.host)) is not None]
        return [link.endpoint for link in sorted(links, key=_is_disconnected)]

    def hedge_target(self, silent: str, shard: Shard, shard_map: ShardMap) -> str | None:
        """Return the first substitute for the endpoint ``silent`` that has ``shard`` and may answer promptly.

        A scan stays at the replica to which it moves, so that one must be about as near as ``silent``.
        """
        near_us = near_limit_us(self._links.at(silent).distance.us)
        for endpoint in self.substitutes_for(silent, shard):
            link = self._links.at(endpoint)
            may_answer = endpoint != silent and link.state is not LinkState.DOWN and not link.is_stalled
            is_near = link.least_distance_us <= near_us
            if may_answer and is_near and holds_shard(link.host, link.parts, shard_map, shard.shard):
                return endpoint
        return None

    def pause(self, failures: int, deadline_us: int) -> Call:
        """Return a call that completes after a backoff, or at ``deadline_us``. ``tasks.now_us`` is then current."""
        timer = self.tasks.timer(deadline_us)
        self.tasks.spawn(self._wake_after(timer, self.exchange.back_off_us(failures)))
        return timer

    def _wake_after(self, timer: Call, duration_us: int) -> Steps:
        yield self.tasks.sleep(duration_us)
        self.tasks.wake(timer)


def _is_disconnected(link: Link) -> bool:
    return not link.up


class CutReader(PageReader, Protocol):
    """The part of ``RouterCore`` that reads at cuts use."""

    cuts: CutContext

    def read_many(self, keys: Sequence[Given], consistency: Freshness, deadline_us: int) -> ReadGroup: ...

    def call_host(self, endpoint: str, make_request: RequestFactory, deadline_us: int) -> HostCall: ...
