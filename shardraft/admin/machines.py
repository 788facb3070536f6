"""Groups hosts by machine and failure domain, which are the units that fail and that operators repair."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set

from shardraft.admin.view import ClusterView
from shardraft.shards.machines import Machine
from shardraft.types import HostId


def hosts_by_domain(domains: Mapping[HostId, str]) -> dict[str, list[HostId]]:
    """Return the hosts of each failure domain in ascending order. Domains are ordered by their lowest host id."""
    groups: dict[str, list[HostId]] = {}
    for host in sorted(domains):
        groups.setdefault(domains[host], []).append(host)
    return groups


def distinct_machines(machines: Mapping[HostId, Machine]) -> list[Machine]:
    """Return each machine once, ordered by its lowest host id."""
    return [machine for host, machine in machines.items() if host == machine.hosts[0]]


def whole_machines(view: ClusterView, among: Set[HostId]) -> Iterator[tuple[str, list[HostId]]]:
    """Yield a name and the hosts of each failure domain that has several hosts, all of them in ``among``.

    A domain such as a zone has several machines. If only part of it is in ``among``, the same rule applies to each of
    its machines.
    """
    machines = view.machines
    for domain, hosts in hosts_by_domain({host: each.domain for host, each in machines.items()}).items():
        groups = {f"failure domain {domain!r}": hosts}
        if not set(hosts) <= among:
            within = distinct_machines({host: machines[host] for host in hosts})
            groups = {f"{each.in_words()} in failure domain {domain!r}": list(each.hosts) for each in within}
        yield from [(name, ids) for name, ids in groups.items() if domain and len(ids) > 1 and set(ids) <= among]
