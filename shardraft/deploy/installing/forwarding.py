"""Adapts the options of a machine whose address is on none of its interfaces, such as a public address in a cloud."""

from __future__ import annotations

from collections.abc import Mapping

from shardraft.deploy.addresses import ip_address_of
from shardraft.deploy.manifest import Manifest
from shardraft.types import Endpoint


def forwarded_variables(variables: Mapping[str, str], manifest: Manifest) -> dict[str, str]:
    """Return the variables to change, so that the service listens on all interfaces instead of on its address."""
    prefix, changes = f"SHARDRAFT_{manifest.role.upper()}_", {}
    for name in (f"{prefix}LISTEN", f"{prefix}HTTP"):
        try:
            endpoint = Endpoint.of(variables.get(name, ""))
        except ValueError:
            continue  # The option is unset, or the start check reports it.
        if endpoint.host == manifest.address and ip_address_of(endpoint.host) is not None:
            changes[name] = str(Endpoint("::" if ":" in endpoint.host else "0.0.0.0", endpoint.port))
            if name == f"{prefix}LISTEN" and not variables.get(f"{prefix}ADVERTISE"):
                changes[f"{prefix}ADVERTISE"] = str(endpoint)
    return changes


def is_forwarded(variables: Mapping[str, str], manifest: Manifest) -> bool:
    """Returns whether installed options already advertise the machine's address apart from where it listens."""
    advertised = variables.get(f"SHARDRAFT_{manifest.role.upper()}_ADVERTISE", "")
    return advertised.rpartition(":")[0].strip("[]") == manifest.address
