"""Derives from a description what each directory holds: variables, certificates and the manifest. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from shardraft.access.grants import Grant
from shardraft.deploy.addresses import ip_address_of
from shardraft.deploy.description import VOTERS_DEFAULT, Client, Description, Machine, grants_of
from shardraft.deploy.manifest import ARCHIVER, CONFIG_DIR, GATEWAY, TOKENS, Manifest
from shardraft.storage.siblings import process_ids
from shardraft.types import NO_HOST, Endpoint, HostId, is_loopback


@attrs.frozen(slots=True)
class Holder:
    """A key and its certificates. ``name`` is their name in the CA's directory and in its record."""

    name: str
    grants: tuple[Grant, ...]
    host: HostId = NO_HOST
    siblings: tuple[HostId, ...] = ()
    serves: tuple[str, ...] = ()


def machine_holders(description: Description, machine: Machine) -> dict[str, Holder]:
    """Return the certificates of a machine, by their subdirectory."""
    siblings = tuple(process_ids(machine.id, machine.processes)[1:])
    holders = {
        machine.name: Holder(machine.name, (Grant(machine.role),), machine.id, siblings),
        GATEWAY: Holder(f"{GATEWAY}-{machine.id}", machine.all_gateway_grants(), serves=(machine.address,)),
    }
    if description.archiver == machine.address:
        holders[ARCHIVER] = Holder(f"{ARCHIVER}-{machine.id}", (Grant("admin"),))
    return holders


def client_holder(client: Client) -> Holder:
    return Holder(client.name, grants_of(client))


def holder_grants(description: Description) -> dict[str, tuple[Grant, ...]]:
    """Return the grants of all certificates, by their name."""
    holders = [holder for each in description.machines for holder in machine_holders(description, each).values()]
    return {holder.name: holder.grants for holder in (*holders, *map(client_holder, description.clients))}


def holder_names(description: Description) -> set[str]:
    return set(holder_grants(description))


def service_variables(description: Description, machine: Machine) -> dict[str, str]:
    """Return the variables of a machine's host or learner."""
    # On the machine itself, its DNS name may resolve to a loopback address, or to the address of a NAT device.
    is_name = ip_address_of(machine.address) is None and not is_loopback(machine.address)
    interface = "0.0.0.0" if is_name else machine.address
    options = {
        "ID": str(machine.id),
        "LISTEN": str(Endpoint(interface, machine.port)),
        "ADVERTISE": str(machine.endpoint) if is_name else "",
        **_membership_options(description, machine),
        "REQUIRE_PERMIT": "true",
        "PROCESSES": str(machine.processes),
        "CERTIFICATES": str(CONFIG_DIR / machine.name),
        "HTTP": str(Endpoint(interface, description.http_port)),
        "HTTP_CERTIFICATES": str(CONFIG_DIR / GATEWAY),
        "HTTP_TOKENS": str(CONFIG_DIR / TOKENS) if description.access_tokens else "",
    }
    return {f"SHARDRAFT_{machine.role.upper()}_{name}": value for name, value in options.items() if value}


def _membership_options(description: Description, machine: Machine) -> dict[str, str]:
    if machine.role == "learner":
        return {
            "PARENT": _endpoint_list(parents_of(description, machine)),
            "COMPRESS": "true" if machine.compress else "",
        }
    # Only "deploy install --found" lets a host found the cluster, so that empty disks never found a second one.
    common = {"DOMAIN": machine.domain, "NO_BOOTSTRAP": "true"}
    if description.is_founder(machine):
        # With the deployment's id in its token, a host refuses data that another cluster has left on its disk.
        token = f"{description.name}-{description.id}"
        founding = {"PEER": ",".join(description.peers), "SHARDS": str(description.shards), "CLUSTER": token}
        # Stored files omit the default, and a changed file would cause an install.
        voters = "" if description.voters == VOTERS_DEFAULT else str(description.voters)
        return {**founding, "VOTERS": voters, **common}
    others = [host for host in description.oldest_hosts if host.id != machine.id]
    return {"JOIN": _endpoint_list(others or [machine]), **common}


def parents_of(description: Description, learner: Machine) -> list[Machine]:
    """Return a learner's parents in order of preference. By default these are hosts, first those in its own zone."""
    if learner.parents:
        return [description.machine(address) for address in learner.parents]
    near = [host for host in description.hosts if learner.zone and host.zone == learner.zone][:2]
    far = [host for host in description.oldest_hosts if host not in near]
    # The rotation spreads learners over the hosts.
    return [*_rotated(near, learner.id), *_rotated(far, learner.id)]


def _rotated(machines: list[Machine], steps: int) -> list[Machine]:
    return [machines[(steps + index) % len(machines)] for index in range(len(machines))]


def archiver_variables(description: Description) -> dict[str, str]:
    return {
        "SHARDRAFT_ENDPOINT": _endpoint_list(description.oldest_hosts),
        "SHARDRAFT_CERTIFICATES": str(CONFIG_DIR / ARCHIVER),
        "ARCHIVE_KEEP": description.archive_keep,
    }


def _endpoint_list(machines: Iterable[Machine]) -> str:
    return ",".join(str(machine.endpoint) for machine in machines)


def manifest_of(description: Description, machine: Machine) -> Manifest:
    return Manifest(
        cluster=description.name,
        cluster_id=description.id,
        address=machine.address,
        port=machine.port,
        http_port=description.http_port,
        id=machine.id,
        role=machine.role,
        processes=machine.processes,
        is_founder=description.is_founder(machine),
        founders=len(description.peers),
        services=(machine.role, "archive") if description.archiver == machine.address else (machine.role,),
        endpoints=tuple(str(host.endpoint) for host in description.oldest_hosts),
        revision=machine.revision,
        data_dir=description.data_dir,
        archive_dir=description.archive_dir if description.archiver == machine.address else "",
    )
