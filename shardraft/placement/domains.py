"""The rule against a majority of a shard's voters in one failure domain (docs/shards.md, "Failure domains")."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shardraft.placement.state import ClusterState
from shardraft.types import HostId

DOMAINS_MIN: Final = 3
"""With fewer failure domains, one of them holds a majority in any placement, so the rule does not apply."""


class Domains:
    """The failure domains of a cluster. A domain counts while it is down, but not once its hosts are drained."""

    def __init__(self, state: ClusterState) -> None:
        self._by_host = state.domains
        holders = {host for shard in state.shards for host in shard.hosts}
        in_use = {each.domain for host, each in state.hosts.items() if host in holders or not each.drain}
        self._rule_applies = len(in_use - {""}) >= DOMAINS_MIN

    def shared_pairs(self, hosts: Iterable[HostId]) -> int:
        """Return how many pairs of ``hosts`` share a domain. Unlike a count of domains, this tells 3-1-1 from 2-2-1."""
        domains = [self._by_host[host] for host in hosts]
        return (sum(map(domains.count, domains)) - len(domains)) // 2

    def new_majority(self, before: Iterable[HostId], after: Iterable[HostId]) -> str:
        """Return the domain in which a change of voters creates or worsens a majority, or "" if there is none."""
        old, new = ([self._by_host[host] for host in hosts] for hosts in (before, after))
        if not self._rule_applies or not old or len(new) < 2:
            return ""
        largest = max(new, key=new.count)
        has_grown = new.count(largest) * len(old) > max(map(old.count, old)) * len(new)
        return largest if has_grown and 2 * new.count(largest) > len(new) else ""
