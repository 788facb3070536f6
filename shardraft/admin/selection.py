"""How an operator selects hosts: by their ids, or by the name of a failure domain or a machine."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.shards.machines import MACHINE_PREFIX, Machine, machines_of
from shardraft.shards.parts import ID_STEP
from shardraft.types import HostId

Selection: TypeAlias = HostId | str | Sequence[HostId | str]
"""A host id, the name of a failure domain or a machine, or several of these, in a sequence or separated by commas.

A machine is named by its address, or as ``machine:ID`` with the id of any of its hosts.
"""

DOMAIN_PREFIX: Final = "domain:"
"""May precede the name of a domain. It must if the name is a number, which would be taken for a host id."""

_HOST_ID: Final = re.compile(r"[0-9]{1,10}")


def selected_hosts(
    selection: Selection, domains: Mapping[HostId, str], endpoints: Mapping[HostId, str] | None = None
) -> tuple[HostId, ...]:
    """Return the selected hosts in ascending order. Raises ``InvalidArgument`` for an unknown or ambiguous name."""
    return _selected(selection, machines_of(endpoints or {}, domains))


def _selected(selection: Selection, machines: Mapping[HostId, Machine]) -> tuple[HostId, ...]:
    hosts: set[HostId] = set()
    for each in [selection] if isinstance(selection, int | str) else selection:
        hosts.update([each] if isinstance(each, int) else _hosts_named(each, machines))
    return tuple(sorted(hosts))


def _hosts_named(text: str, machines: Mapping[HostId, Machine]) -> Sequence[HostId]:
    """Resolve a domain, a machine, or a list such as "1,4". A domain takes precedence, even if its name has a comma."""
    name = text.removeprefix(DOMAIN_PREFIX)
    if name and (hosts := [host for host, machine in machines.items() if machine.domain == name]):
        return hosts
    if "," in name:
        parts = [part.strip() for part in text.split(",")]
        return _selected([int(part) if _HOST_ID.fullmatch(part) else part for part in parts], machines)
    if name == text and (machine := _machine_named(name, machines)):
        return machine.hosts
    domains = ", ".join(map(repr, sorted({each.domain for each in machines.values()} - {""}))) or "unknown"
    names = ", ".join(dict.fromkeys(each.name for each in machines.values())) or "unknown"
    missing = f"machine {name!r}" if text.startswith(MACHINE_PREFIX) else f"failure domain {name!r}"
    raise InvalidArgument(f"this cluster has no {missing}: its domains are {domains}, and its machines are {names}")


def _machine_named(text: str, machines: Mapping[HostId, Machine]) -> Machine | None:
    name = text.removeprefix(MACHINE_PREFIX)
    if name != text and _HOST_ID.fullmatch(name):
        # An interrupted removal may have left only the siblings of the host.
        siblings = [each for host, each in machines.items() if host % ID_STEP == int(name)]
        return machines.get(int(name)) or (siblings[0] if len(set(siblings)) == 1 else None)
    found = {each.name: each for each in machines.values() if name and each.address in (name, f"[{name}]")}
    if len(found) > 1:
        raise InvalidArgument(
            f"machines in several failure domains have the address {name}: write {' or '.join(found)}"
        )
    return next(iter(found.values()), None)
