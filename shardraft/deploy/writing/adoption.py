"""``shardraft deploy adopt``: writes a deployment for a cluster that was set up by hand, from its environment files.

The description gets what it can express. Every other variable stays in its file, like an edit by the operator.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.addresses import parse_address
from shardraft.deploy.description import (
    AUTHORITY,
    DESCRIPTION,
    HTTP_PORT_DEFAULT,
    VOTERS_DEFAULT,
    Description,
    Machine,
)
from shardraft.deploy.directory import Outcome, update_deployment
from shardraft.deploy.environment_file import read_lines, variables_of, with_variables
from shardraft.deploy.files import PRIVATE, TEMPORARY_PREFIX, write_file
from shardraft.deploy.installing.takeover import ORIGINAL
from shardraft.deploy.manifest import CONFIG_DIR, GATEWAY, TOKENS
from shardraft.deploy.writing import issuing
from shardraft.deploy.writing.adopted_certificates import IssuedCertificates
from shardraft.deploy.writing.rendering import machine_holders, service_variables
from shardraft.errors import Conflict, InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.key_directories import create_key_directory

_FILE_NAME: Final = re.compile(r"(host|learner)-([1-9][0-9]{0,9})\.env")
_SHARDS_DEFAULT: Final = 8
_TOKEN_DEFAULT: Final = "shardraft"
"""The defaults of ``--shards`` and ``--cluster`` in ``shardraft host``. The cluster's id is derived from both."""
_ALWAYS_GENERATED: Final = (
    "ID",
    "PEER",
    "JOIN",
    "PROCESSES",
    "CERTIFICATES",
    "HTTP_CERTIFICATES",
    "NO_BOOTSTRAP",
    "REQUIRE_PERMIT",
)
"""The options in which the deployment's value replaces the operator's.

A process with another directory of certificates would get no revocation list and no new CA.
"""


@attrs.frozen(slots=True)
class _Service:
    """The environment file of a host or learner that was set up by hand."""

    path: Path
    role: str
    id: int
    lines: list[str] = attrs.field(repr=False)  # The file may hold credentials.

    def variable(self, option: str) -> str:
        return f"SHARDRAFT_{self.role.upper()}_{option}"

    def value(self, option: str) -> str:
        return variables_of(self.lines).get(self.variable(option), "")

    def items(self, option: str) -> list[str]:
        return [item.strip() for item in self.value(option).split(",") if item.strip()]

    def number(self, option: str, default: int) -> int:
        text = self.value(option) or str(default)
        if not re.fullmatch(r"[0-9]{1,9}", text):
            raise InvalidArgument(f"{self.path}: {self.variable(option)} must be a number, not {text!r}")
        return int(text)

    def peers(self) -> dict[int, str]:
        entries = [re.fullmatch(r"([0-9]{1,10})=(.+)", item) for item in self.items("PEER")]
        if not all(entries):
            raise InvalidArgument(f"{self.path}: each entry of {self.variable('PEER')} must be ID=HOST:PORT")
        return {int(entry[1]): entry[2] for entry in entries if entry}


def adopt_deployment(directory: Path, authority_folder: Path, environment_files: Sequence[Path]) -> Outcome:
    """Describe a running cluster in the new ``directory``, with a copy of the CA in ``authority_folder``.

    Raises ``InvalidArgument`` for a cluster that a description cannot express, and ``Conflict`` unless the directory is
    new or empty. In both cases nothing is written.
    """
    authority = Authority(authority_folder)
    services = sorted(map(_read_service, environment_files), key=lambda each: (each.role, each.id))
    description, issued = _describe(authority.cluster, services), IssuedCertificates(authority)
    issued.check_machines(description)
    gateways = {
        service.id: issued.gateway_directory(service.id, service.value("HTTP_CERTIFICATES"))
        for service in services
        if service.value("HTTP") and service.value("HTTP_CERTIFICATES")
    }
    machines = tuple(issued.with_gateway(machine, gateways.get(machine.id)) for machine in description.machines)
    description = issued.with_clients(attrs.evolve(description, machines=machines))
    issued.check_all_included(description, gateways.values())
    if directory.exists() and any(directory.iterdir()):
        raise Conflict(f"{directory} is not empty: choose a new directory")
    if directory.resolve().is_relative_to(authority_folder.resolve()):
        raise InvalidArgument(f"{directory} would be inside the CA's directory, which is copied: choose another")
    directory.parent.mkdir(parents=True, exist_ok=True)
    # The generated files alone describe another cluster, so the directory gets its name only with the kept variables.
    with tempfile.TemporaryDirectory(prefix=TEMPORARY_PREFIX, dir=directory.parent) as scratch:
        draft = Path(scratch, "deployment")
        create_key_directory(draft, 0o700)
        shutil.copytree(authority_folder, draft / AUTHORITY)
        write_file(draft / DESCRIPTION, description.encode())
        _issue_gateways(Authority(draft / AUTHORITY), description, gateways)
        clients = update_deployment(draft).clients
        for service, machine in zip(services, description.machines, strict=True):
            _keep_variables(draft / machine.directory, service, service_variables(description, machine))
        os.replace(draft, directory.resolve())
    outcome = update_deployment(directory)
    warnings = (
        *outcome.warnings,
        *_warnings(directory, description, services),
        *_gateway_warnings(directory, description, gateways.values()),
    )
    return attrs.evolve(outcome, clients=clients, warnings=warnings)


def _issue_gateways(authority: Authority, description: Description, originals: Mapping[int, Path]) -> None:
    """Give each gateway its own certificate, with all the names by which its callers may know it."""
    for machine in description.machines:
        if machine.id in originals:
            names = sorted({machine.address, *issuing.served_names(originals[machine.id])})
            holder = attrs.evolve(machine_holders(description, machine)[GATEWAY], serves=tuple(names))
            issuing.issue(authority, holder, description.certificate_days)


def _gateway_warnings(directory: Path, description: Description, originals: Iterable[Path]) -> Iterator[str]:
    for name in sorted({path.name for path in originals} & {client.name for client in description.clients}):
        yield (
            f"each gateway gets its own certificate with the rights of {name}, which stays valid as a client: unless "
            f"another program uses it, run shardraft deploy update {directory} --forget {name} after the rollout"
        )


def _read_service(path: Path) -> _Service:
    name = _FILE_NAME.fullmatch(path.name)
    if name is None:
        raise InvalidArgument(f"{path} must be named after its role and id, like host-1.env or learner-101.env")
    service = _Service(path, name[1], int(name[2]), read_lines(path))
    if not service.value("CERTIFICATES") or service.value("TLS") not in ("", "require"):
        raise InvalidArgument(f"{path} does not require TLS, as a deployment does: first migrate the cluster to TLS")
    return service


def _describe(name: str, services: Sequence[_Service]) -> Description:
    machines = [_machine_of(service) for service in services]
    founders = [service for service in services if service.peers()]
    if not founders:
        raise InvalidArgument("no file has SHARDRAFT_HOST_PEER: give the environment files of all hosts and learners")
    first = founders[0]
    for other in founders:
        if _founding_options(other) != _founding_options(first):
            raise InvalidArgument(
                f"{first.path} and {other.path} differ in the ids of --peer, or in --shards or --cluster: "
                "give the files of one cluster"
            )
    current = {machine.id: machine.peer for machine in machines}
    gateways = [service.value("HTTP") for service in services if service.value("HTTP")]
    return Description(
        name=name,
        id=secrets.token_hex(8),
        shards=first.number("SHARDS", _SHARDS_DEFAULT),
        voters=first.number("VOTERS", VOTERS_DEFAULT),
        peers=tuple(current.get(host, f"{host}={endpoint}") for host, endpoint in first.peers().items()),
        http_port=_port_of(gateways[0]) if gateways else HTTP_PORT_DEFAULT,
        machines=tuple(_with_parents(*pair, machines) for pair in zip(machines, services, strict=True)),
        retired_ids=tuple(host for host in first.peers() if host not in current),
    )


def _founding_options(service: _Service) -> tuple[set[int], int, str]:
    return set(service.peers()), service.number("SHARDS", _SHARDS_DEFAULT), service.value("CLUSTER") or _TOKEN_DEFAULT


def _port_of(endpoint: str) -> int:
    port = endpoint.rpartition(":")[2]
    return int(port) if port.isdecimal() else HTTP_PORT_DEFAULT


def _machine_of(service: _Service) -> Machine:
    address = service.value("ADVERTISE") or service.peers().get(service.id) or service.value("LISTEN")
    if not address:
        raise InvalidArgument(f"{service.path} lacks {service.variable('LISTEN')}: add the options of its unit to it")
    processes, domain = service.number("PROCESSES", 1), service.value("DOMAIN")
    try:
        endpoint = parse_address(address)
        return Machine(
            address=endpoint.host,
            port=endpoint.port,
            role=service.role,
            id=service.id,
            processes=processes,
            zone="" if re.fullmatch(r"machine-\d+", domain) else domain,
        )
    except InvalidArgument as error:
        raise InvalidArgument(f"{service.path}: {error}") from None


def _with_parents(machine: Machine, service: _Service, machines: Sequence[Machine]) -> Machine:
    """Name a learner's parents if all are machines of the cluster. Otherwise its variable is kept as it is."""
    addresses, parents = {str(each.endpoint): each.address for each in machines}, service.items("PARENT")
    is_known = addresses.keys() >= set(parents)
    return attrs.evolve(machine, parents=tuple(addresses[parent] for parent in parents) if is_known else ())


def _keep_variables(target: Path, service: _Service, generated: dict[str, str]) -> None:
    """Replace the generated environment file with the operator's, and add the variables that a deployment needs."""
    given = {name for name, value in variables_of(service.lines).items() if value}
    updates: dict[str, str | None] = {name: value for name, value in generated.items() if name not in given}
    updates |= {name: generated.get(name) for name in map(service.variable, _ALWAYS_GENERATED)}
    if service.peers() and not service.value("CLUSTER"):
        updates[service.variable("CLUSTER")] = _TOKEN_DEFAULT
    if not service.value("HTTP"):  # Adopting a machine must not open a port.
        updates |= dict.fromkeys(map(service.variable, ("HTTP", "HTTP_CERTIFICATES")))
    # The operator's file may hold secrets.
    for name, lines in ((service.path.name, with_variables(service.lines, updates)), (ORIGINAL, service.lines)):
        write_file(target / name, "".join(f"{line}\n" for line in lines).encode(), PRIVATE)


def _warnings(directory: Path, description: Description, services: Sequence[_Service]) -> Iterator[str]:
    for path in sorted({service.value("HTTP_TOKENS") for service in services} - {""}):
        yield (
            f"the access tokens in {path} are only on the machines: copy that file to {directory / TOKENS} before you "
            "run shardraft deploy update --tokens"
        ) + ("" if Path(path) == CONFIG_DIR / TOKENS else f". Then also change that path to {CONFIG_DIR / TOKENS}")
    for host in description.retired_ids:
        yield (
            f"the founder {host} counts as removed, because host-{host}.env was not given: "
            "if it is still a member, adopt the cluster again with that file"
        )
