"""Spreads the voters of a restored cluster over domains and machines. Every machine must compute the same result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple, TypeAlias

from shardraft.shards.machines import address_of, machine_count, machines_of
from shardraft.shards.parts import ID_STEP
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.types import HostId, ShardId

Placement: TypeAlias = tuple[tuple[HostId, ...], ...]
"""The hosts of each shard's voters. The first is the shard's initial leader."""


class Location(NamedTuple):
    host: HostId
    domain: str
    machine: str
    """The address without its port. It separates hosts whose labels are equal, or outdated after a move."""


def locations_of(hosts: Sequence[HostAddress], old: ShardMap) -> tuple[Location, ...]:
    """Return each host's failure domain: its label in the backup's map ``old``, or else its address.

    A new sibling has the label of its process 0. Any other new id means that the hosts were numbered anew, so that no
    label applies. The hosts of one ``--processes`` command have one location, whatever their labels say.
    """
    former = [each.host if old.host_by_id(each.host) else each.host % ID_STEP for each in hosts]
    has_same_ids = all(old.host_by_id(host) for host in former)
    domains = {
        each.host: (old.label_of(host).domain if has_same_ids else "") or address_of(each.endpoint)
        for each, host in zip(hosts, former, strict=True)
    }
    machines = machines_of({each.host: each.endpoint for each in hosts}, domains)
    return tuple(Location(each.host, machines[each.host].domain, machines[each.host].address) for each in hosts)


def crowded_shards(shard_map: ShardMap) -> list[ShardId]:
    """Return the shards with several voters of which one machine holds a majority, if the map has several machines."""
    endpoints = {each.host: each.endpoint for each in shard_map.hosts}
    machines = machines_of(endpoints, {host: shard_map.domain_of(host) for host in endpoints})
    crowded = []
    for shard in shard_map.shards if machine_count(machines) > 1 else ():
        held = Counter(machines[member.host].name for member in shard.membership.members)
        if 2 * max(held.values()) > held.total() > 1:
            crowded.append(shard.shard)
    return crowded


@lru_cache(maxsize=1)
def spread(consecutive: Placement, locations: tuple[Location, ...]) -> Placement:
    """Return a placement that keeps each shard's voters apart, and gives the hosts of a domain equal shares.

    Returns ``consecutive``, the default placement, if it separates the voters equally well.
    """
    replicas: Counter[HostId] = Counter()
    leaders: Counter[HostId] = Counter()
    by_host = {each.host: each for each in locations}
    placement, is_better = [], False
    for voters in consecutive:
        chosen = _choose(locations, len(voters), replicas)
        is_better |= _shared_pairs(chosen) < _shared_pairs([by_host[host] for host in voters])
        hosts = sorted((each.host for each in chosen), key=lambda host: leaders[host])
        replicas.update(hosts)
        leaders[hosts[0]] += 1
        placement.append(tuple(hosts))
    return tuple(placement) if is_better else consecutive


def _choose(locations: Sequence[Location], voters: int, replicas: Counter[HostId]) -> list[Location]:
    domains: Counter[str] = Counter()
    machines: Counter[str] = Counter()
    chosen: list[Location] = []
    for _ in range(voters):
        free = [each for each in locations if each not in chosen]
        best = min(free, key=lambda each: (domains[each.domain], machines[each.machine], replicas[each.host]))
        domains[best.domain] += 1
        machines[best.machine] += 1
        chosen.append(best)
    return chosen


def _shared_pairs(voters: Sequence[Location]) -> tuple[int, int]:
    """Count the pairs of voters that share a domain, and those that share a machine."""
    pairs = [(one, other) for one in voters for other in voters if one.host < other.host]
    return sum(a.domain == b.domain for a, b in pairs), sum(a.machine == b.machine for a, b in pairs)
