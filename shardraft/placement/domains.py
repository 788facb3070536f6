"""The rules against a majority of a shard's voters in one failure domain or on one machine (docs/operate/shards.md)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from shardraft.placement.state import ClusterState
from shardraft.shards.machines import Machine, machine_count
from shardraft.types import HostId

DOMAINS_MIN: Final = 3
"""With fewer failure domains, one of them holds a majority in any placement, so their rule does not apply."""
MACHINES_MIN: Final = 3
"""The fewest machines on which a shard can survive the failure of any one."""


class Domains:
    """The failure domains of a cluster, and the machines within them.

    A domain or machine counts while it is down, but not once its hosts are drained.
    """

    def __init__(self, state: ClusterState) -> None:
        self.machines = state.machines
        holders = {host for shard in state.shards for host in shard.hosts}
        in_use = {host: each for host, each in self.machines.items() if host in holders or not state.hosts[host].drain}
        self._has_enough_domains = len({each.domain for each in in_use.values()} - {""}) >= DOMAINS_MIN
        self._has_enough_machines = machine_count(in_use) >= MACHINES_MIN
        self._had_enough_machines = max(state.machines_max, machine_count(self.machines)) >= MACHINES_MIN

    def shared_pairs(self, hosts: Iterable[HostId]) -> tuple[int, int]:
        """Return how many pairs of ``hosts`` share a domain, and how many share a machine.

        Unlike a count of domains or machines, this tells 3-1-1 from 2-2-1.
        """
        machines = [self.machines[host] for host in hosts]
        return _equal_pairs([each.domain for each in machines]), _equal_pairs([each.name for each in machines])

    def new_majority(self, before: Iterable[HostId], after: Iterable[HostId]) -> str:
        """Return the domain in which a change of voters creates or worsens a majority, or "" if there is none."""
        old, new = ([self.machines[host].domain for host in hosts] for hosts in (before, after))
        return _grown_majority(old, new) if self._has_enough_domains else ""

    def new_machine_majority(self, before: Iterable[HostId], after: Iterable[HostId]) -> Machine | None:
        """Return the machine on which a change of voters creates or worsens a majority, or None.

        Voters without such a majority store each write on two machines, and keep doing so after the third machine is
        removed. Only a cluster that never had a third machine must accept the majority, or it could not heal.
        """
        old = [self.machines[host].name for host in before]
        new = [self.machines[host] for host in after]
        is_apart = all(2 * old.count(name) <= len(old) for name in old)
        if not (self._had_enough_machines if is_apart else self._has_enough_machines):
            return None
        name = _grown_majority(old, [each.name for each in new])
        return next((each for each in new if each.name == name), None)


def _equal_pairs(names: Sequence[str]) -> int:
    return (sum(map(names.count, names)) - len(names)) // 2


def _grown_majority(old: Sequence[str], new: Sequence[str]) -> str:
    """Return the name that is a majority of ``new``, if no name has as large a share of ``old``; otherwise ""."""
    if not old or len(new) < 2:
        return ""
    largest = max(new, key=new.count)
    has_grown = new.count(largest) * len(old) > max(map(old.count, old)) * len(new)
    return largest if has_grown and 2 * new.count(largest) > len(new) else ""
