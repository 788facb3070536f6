"""How an operator selects hosts: by their ids, or by the name of a failure domain."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.types import HostId

Selection: TypeAlias = HostId | str | Sequence[HostId | str]
"""A host id, the name of a failure domain, or several of these, in a sequence or separated by commas."""

DOMAIN_PREFIX: Final = "domain:"
"""May precede the name of a domain. It must if the name is a number, which would be taken for a host id."""


def selected_hosts(selection: Selection, domains: Mapping[HostId, str]) -> tuple[HostId, ...]:
    """Return the selected hosts in ascending order. Raises ``InvalidArgument`` for an unknown domain."""
    hosts: set[HostId] = set()
    for each in [selection] if isinstance(selection, int | str) else selection:
        hosts.update([each] if isinstance(each, int) else _hosts_named(each, domains))
    return tuple(sorted(hosts))


def _hosts_named(text: str, domains: Mapping[HostId, str]) -> Sequence[HostId]:
    """Resolve a domain, or a list such as "1,4". A domain whose name has a comma takes precedence."""
    name = text.removeprefix(DOMAIN_PREFIX)
    if "," not in name or name in domains.values():
        return _hosts_in(name, domains)
    parts = [part.strip() for part in text.split(",")]
    return selected_hosts([int(part) if re.fullmatch(r"[0-9]{1,10}", part) else part for part in parts], domains)


def _hosts_in(name: str, domains: Mapping[HostId, str]) -> list[HostId]:
    hosts = [host for host, domain in domains.items() if domain == name]
    if not name or not hosts:
        known = ", ".join(map(repr, sorted(set(domains.values()) - {""}))) or "unknown"
        raise InvalidArgument(f"this cluster has no failure domain {name!r}: its domains are {known}")
    return hosts
