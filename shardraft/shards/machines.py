"""Which hosts share a machine, and so fail together whatever their labels say (docs/operate/shards.md, "Machines")."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import attrs

from shardraft.shards.marks import DRAIN_REMOVED, MarkKind
from shardraft.shards.parts import ID_STEP
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId

FOUNDING_MACHINES: Final = "founding_machines"
"""The counter of a status reply that has the host's result of ``founding_machines``."""
MACHINE_PREFIX: Final = "machine:"
"""Precedes the id of a host, to name that host's machine."""


@attrs.frozen(slots=True)
class Machine:
    """The hosts that share an address, and either a failure domain or one ``--processes`` command."""

    name: str
    """The address, or ``machine:ID`` with the lowest host id if the address is unknown or belongs to several."""
    address: str
    """The endpoint of the lowest host without its port; empty if unknown."""
    domain: str
    hosts: tuple[HostId, ...]
    """In ascending order."""

    def in_words(self) -> str:
        return f"machine {self.name}" if self.name == self.address else f"the machine of host {self.hosts[0]}"


def address_of(endpoint: str) -> str:
    return endpoint.rpartition(":")[0]


def machines_of(endpoints: Mapping[HostId, str], domains: Mapping[HostId, str]) -> dict[HostId, Machine]:
    """Return the machine of each host in ``domains``, in ascending order of host.

    A host whose endpoint is unknown is a machine of its own.
    """
    groups: dict[tuple[str, str, HostId], list[HostId]] = {}
    for hosts in _commands(endpoints, domains):
        address = address_of(endpoints.get(hosts[0], ""))
        # A host has its address as its domain until its label is known, so a label of its siblings takes precedence.
        labels = [domains[host] for host in hosts if domains[host] not in ("", address_of(endpoints.get(host, "")))]
        domain = labels[0] if labels else domains[hosts[0]]
        groups.setdefault((address, domain, 0 if address else hosts[0]), []).extend(hosts)
    counts = Counter([key[0] for key in groups])
    machines: dict[HostId, Machine] = {}
    for (address, domain, _), hosts in groups.items():
        name = address if address and counts[address] == 1 else f"{MACHINE_PREFIX}{min(hosts)}"
        machines.update(dict.fromkeys(hosts, Machine(name, address, domain, tuple(sorted(hosts)))))
    return {host: machines[host] for host in sorted(machines)}


def machine_count(machines: Mapping[HostId, Machine]) -> int:
    """Return the number of machines, without the hosts whose address is unknown."""
    return len({each.name for each in machines.values() if each.address})


def machines_max(shard_map: ShardMap, machines: Mapping[HostId, Machine]) -> int:
    """Return the most machines that the cluster has had, given its present ``machines``.

    A host that has left keeps only its drain mark, in which ``member remove`` records the number. ``recover`` and
    versions up to 0.5.0 record nothing. Where each machine has one ``--id``, each that they removed counts as one more.
    """
    marks = [mark for mark in shard_map.marks if mark.kind is MarkKind.DRAIN and mark.value]
    unrecorded = [mark.host for mark in marks if mark.value < DRAIN_REMOVED and mark.host not in machines]
    count = machine_count(machines)
    present, departed = {host % ID_STEP for host in machines}, {host % ID_STEP for host in unrecorded}
    has_siblings = len(present | departed) < len(machines) + len(unrecorded)
    # Beside one machine, departed hosts have most likely run on it too, like those of `shardraft dev`. Only several
    # of them in a cluster with --processes suggest other machines.
    if len(present) <= count and (count > 1 or (has_siblings and len(unrecorded) > 1)):
        count += len(departed - present)
    return max(count, _recorded_machines(shard_map))


def founding_machines(shard_map: ShardMap, founders: Collection[HostId]) -> int:
    """Return the number of machines that ``founders`` are on, or 0 if the address of one is unknown."""
    endpoints = {each.host: each.endpoint for each in shard_map.hosts if each.host in founders and each.endpoint}
    if len(endpoints) < len(founders):
        return 0
    return machine_count(machines_of(endpoints, {host: shard_map.domain_of(host) for host in endpoints}))


def machines_to_record(shard_map: ShardMap, machines: Mapping[HostId, Machine], founding: int) -> int:
    """Return the number of machines that ``member remove`` records. ``founding`` is a result of ``founding_machines``.

    A cluster that was founded on one or two machines may have a third only while it moves. That machine must not count,
    or the cluster could no longer heal on two. Once a founder has left, the earlier records stand in for ``founding``.
    """
    count = machine_count(machines)
    return min(count, 2) if (founding or _recorded_machines(shard_map)) in (1, 2) else count


def _recorded_machines(shard_map: ShardMap) -> int:
    return max([0, *[mark.value - DRAIN_REMOVED for mark in shard_map.marks if mark.kind is MarkKind.DRAIN]])


def _commands(endpoints: Mapping[HostId, str], domains: Mapping[HostId, str]) -> list[list[HostId]]:
    """Group the hosts that one ``--processes`` command runs, which their ids and consecutive ports show.

    Their addresses differ if ``--peer`` and ``--advertise`` give the machine two names. They then share a domain.
    Two IP addresses always count as two machines, because commands must never select a host on another machine.
    """
    commands: list[list[HostId]] = []
    by_first: dict[tuple[HostId, int], list[HostId]] = {}
    for host in sorted(domains):
        address, _, port = endpoints.get(host, "").rpartition(":")
        hosts: list[HostId] = []
        if address and port.isdecimal():
            hosts = by_first.setdefault((host % ID_STEP, int(port) - host // ID_STEP), [])
        first = address_of(endpoints[hosts[0]]) if hosts else address
        if first != address and (domains[host] != domains[hosts[0]] or (_is_ip(first) and _is_ip(address))):
            hosts = []
        if not hosts:
            commands.append(hosts)
        hosts.append(host)
    return commands


def processes_beside(host: HostId, endpoints: Mapping[HostId, str]) -> list[HostId]:
    """Return the hosts that the ``--processes`` command of ``host`` runs, including ``host``."""
    domains = dict.fromkeys([host, *endpoints], "")
    return next(hosts for hosts in _commands(endpoints, domains) if host in hosts)


def _is_ip(address: str) -> bool:
    return address.startswith("[") or address.replace(".", "").isdecimal()


def losses_survived(working: Iterable[str], voters: int) -> int:
    """Return how many machines a shard with this many ``voters`` can lose, whichever they are, and keep its quorum.

    ``working`` names the machine of each working voter.
    """
    counts = sorted(Counter(working).values(), reverse=True)
    return len([lost for lost in range(1, len(counts)) if 2 * sum(counts[lost:]) > voters])
