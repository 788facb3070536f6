"""The division of a learner into *parts*: processes that each hold some of its shards (docs/protocol/tree.md).

A part's id implies its index, so only the number of parts is stored and sent. That number, ``parts``, is 0 for an
undivided learner, whose id implies nothing. Data directories and routers depend on these rules, so they cannot change.
"""

from __future__ import annotations

from typing import Final

from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, ShardId, is_endpoint

ID_STEP: Final = 1000
"""The difference between the ids of consecutive processes of a machine. The id of process 0 must be smaller."""
DRAWN_ID_MIN: Final = 1_000_000_000
DRAWN_ID_MAX: Final = 1_999_999_999
"""A learner without ``--id`` draws its id from this range. Such a learner is never divided."""


def is_drawn_id(host: HostId) -> bool:
    """Returns whether a learner has drawn its id. Its successor draws another, so its departure is not recorded."""
    return DRAWN_ID_MIN <= host <= DRAWN_ID_MAX


def founding_shard(shard_map: ShardMap | None, shard: ShardId) -> ShardId:
    """Return the founding shard that ``shard`` descends from, or ``shard`` itself if no known split created it."""
    ancestors = [] if shard_map is None else shard_map.ancestors_of(shard)
    return ancestors[-1] if ancestors else shard


def part_index(founding: ShardId, parts: int) -> int:
    """Return the index of the part that holds a founding shard and its descendants. So a split stays in one process."""
    return (founding - 1) % parts


def holds_founding(host: HostId, parts: int, founding: ShardId) -> bool:
    """Returns whether the learner process ``host`` holds a founding shard and its descendants."""
    return not parts or part_index(founding, parts) == host // ID_STEP


def holds_shard(host: HostId, parts: int, shard_map: ShardMap | None, shard: ShardId) -> bool:
    """Returns whether the learner process ``host`` holds ``shard``."""
    return not parts or holds_founding(host, parts, founding_shard(shard_map, shard))


def learner_id(host: HostId, parts: int) -> HostId:
    """Return the id of the learner that the process ``host`` belongs to, which is that of its first part."""
    return host % ID_STEP if parts else host


def part_ids(host: HostId, parts: int) -> list[HostId]:
    """Return the ids of all parts of the learner that ``host`` belongs to, by index."""
    return [host % ID_STEP + ID_STEP * index for index in range(parts)]


def part_endpoints(host: HostId, parts: int, endpoint: str) -> list[str]:
    """Return the endpoints of all parts by index, given that of the part ``host``. Empty if they cannot be derived."""
    if not parts or not is_endpoint(endpoint):
        return []
    name, _, port = endpoint.rpartition(":")
    endpoints = [f"{name}:{int(port) - host // ID_STEP + index}" for index in range(parts)]
    return endpoints if is_endpoint(endpoints[0]) and is_endpoint(endpoints[-1]) else []
