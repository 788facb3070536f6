"""Finds a few voter hosts that together hold all shards, so that a router's watches need few connections."""

from __future__ import annotations

from typing import Final

from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, ShardId
from shardraft_router.core.routing.links import Link

COVER_HOSTS_MAX: Final = 4
"""A router accepts a cover of this many hosts. If all routers took the smallest cover, they could all take the same."""
SECOND_HOSTS_MAX: Final = 12
"""How many hosts are tried as the second of a cover. It limits the work in a large cluster."""


def cover_first(voters: list[Link], shard_map: ShardMap, shard: ShardId) -> list[Link]:
    """Return ``voters`` reordered, so that the list begins with a *cover*: few hosts that together hold all shards.

    ``voters`` are in the router's random order, which decides all ties, so that routers spread over the hosts.
    The cover begins with a holder of ``shard``, so that the watchers of one key spread over its holders too.
    """
    held: dict[HostId, int] = {link.host: 0 for link in voters}  # Each host's shards, as a bit set.
    watched = 0
    for position, each in enumerate(shard_map.shards):
        if each.shard == shard:
            watched = 1 << position
        for member in each.membership.members:
            if member.host in held:
                held[member.host] |= 1 << position
    best: list[HostId] = []
    for first in [host for host, shards in held.items() if shards & watched]:
        cover = min([_completed([first, second], held) for second in list(held)[:SECOND_HOSTS_MAX]], key=len)
        if not best or len(cover) < len(best):
            best = cover
        if len(best) <= COVER_HOSTS_MAX:
            break
    return sorted(voters, key=lambda link: best.index(link.host) if link.host in best else len(best))


def _completed(start: list[HostId], held: dict[HostId, int]) -> list[HostId]:
    """Extend ``start`` to a cover, each time by the host that adds most shards."""
    cover, covered = list(dict.fromkeys(start)), 0
    for host in cover:
        covered |= held[host]
    while True:
        gains = [(shards & ~covered).bit_count() for shards in held.values()]
        if not max(gains):
            return cover
        cover.append(list(held)[gains.index(max(gains))])
        covered |= held[cover[-1]]
