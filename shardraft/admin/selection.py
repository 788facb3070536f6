"""How an operator selects hosts: by their ids, or by the name of a failure domain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.types import HostId

Selection: TypeAlias = HostId | str | Sequence[HostId | str]
"""A host id, the name of a failure domain, or several of these."""

DOMAIN_PREFIX: Final = "domain:"
"""May precede the name of a domain. It must if the name is a number, which would be taken for a host id."""


def selected_hosts(selection: Selection, domains: Mapping[HostId, str]) -> tuple[HostId, ...]:
    """Return the selected hosts in ascending order. Raises ``InvalidArgument`` for an unknown domain."""
    hosts: set[HostId] = set()
    for each in [selection] if isinstance(selection, int | str) else selection:
        hosts.update([each] if isinstance(each, int) else _hosts_in(each.removeprefix(DOMAIN_PREFIX), domains))
    return tuple(sorted(hosts))


def _hosts_in(name: str, domains: Mapping[HostId, str]) -> list[HostId]:
    hosts = [host for host, domain in domains.items() if domain == name]
    if not name or not hosts:
        known = ", ".join(map(repr, sorted(set(domains.values()) - {""}))) or "unknown"
        raise InvalidArgument(f"this cluster has no failure domain {name!r}: its domains are {known}")
    return hosts
