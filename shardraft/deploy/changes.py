"""Turns an operator's request into a description: chooses ids, founders and the number of shards."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence
from typing import Final

import attrs

from shardraft.access.grants import CLIENT_ROLES, GRANTS_MAX, Grant, highest_role
from shardraft.deploy.addresses import directory_name, parse_address
from shardraft.deploy.description import (
    HTTP_PORT_DEFAULT,
    OPERATOR,
    SHARDS_MAX,
    VOTERS_DEFAULT,
    Client,
    Description,
    Machine,
    grants_of,
)
from shardraft.errors import InvalidArgument
from shardraft.local.sizes import VOTERS
from shardraft.reporting import counted
from shardraft.shards.founding import FOUNDING_VOTERS
from shardraft.shards.parts import ID_STEP

_FIRST_IDS: Final = {"host": 1, "learner": 101}
_SHARDS_DEFAULT_MIN: Final = 8


@attrs.frozen(slots=True, kw_only=True)
class Changes:
    """What to add to a cluster, or change in it. None keeps the current value, or the default."""

    hosts: Sequence[str] = ()
    """Each as ``ADDRESS[:PORT][@ZONE]``."""
    learners: Sequence[str] = ()
    """Each as ``ADDRESS[:PORT][@ZONE]``."""
    parents: Sequence[tuple[str, str]] = ()
    """Pairs of a learner's address and a parent's, in order of preference. They replace that learner's parents."""
    compress: Sequence[str] = ()
    """The addresses of further learners that ask for compression."""
    clients: Sequence[Client] = ()
    confirmed_prefixes: Sequence[str] = ()
    """The prefixes that a new grant may have although they end in a letter or digit."""
    processes: int | None = None
    """The number of processes of every host machine."""
    learner_processes: int | None = None
    """The number of parts of each added learner. The default is the hosts' number, up to the number of shards."""
    access_tokens: bool | None = None
    archiver: str | None = None
    archive_keep: str | None = None
    certificate_days: int | None = None
    data_dir: str | None = None
    """The directory in which each machine has a subdirectory for its data."""
    archive_dir: str | None = None


def new_description(
    name: str, changes: Changes, shards: int | None, http_port: int | None, voters: int | None = None
) -> Description:
    """Describe a new cluster. Raises ``InvalidArgument``."""
    if not changes.hosts:
        raise InvalidArgument("a cluster needs at least one host")
    processes = 1 if changes.processes is None else changes.processes
    hosts = [_machine_of(text, "host", number, processes) for number, text in enumerate(changes.hosts, 1)]
    founders = max(count for count in VOTERS if count <= len(hosts))
    if shards is None:
        # A host process beyond the number of shards would lead nothing.
        shards = min(SHARDS_MAX, max(_SHARDS_DEFAULT_MIN, len(hosts) * processes, changes.learner_processes or 0))
    description = Description(
        name=name,
        id=secrets.token_hex(8),
        shards=shards,
        voters=VOTERS_DEFAULT if voters is None else voters,
        peers=tuple(host.peer for host in hosts[:founders]),
        http_port=HTTP_PORT_DEFAULT if http_port is None else http_port,
        machines=tuple(hosts),
        clients=(Client(OPERATOR, "admin"),),
    )
    if voters is None and len(changes.hosts) >= max(FOUNDING_VOTERS):
        raise InvalidArgument(
            f"with {len(changes.hosts)} host machines, choose the number of voters per shard: --voters 5 survives the "
            "loss of two machines. --voters 3 survives the loss of only one, but stores and writes fewer copies"
        )
    return with_changes(description, attrs.evolve(changes, hosts=()))


def with_changes(description: Description, changes: Changes, used_ids: Collection[int] = ()) -> Description:
    """Apply ``changes``, and give no added machine one of ``used_ids``. Raises ``InvalidArgument``."""
    if changes.learner_processes is not None and not changes.learners:
        raise InvalidArgument("a learner's number of processes is fixed when it is added, and no learner is added")
    archiver = description.archiver if changes.archiver is None else parse_address(changes.archiver).host
    if (changes.archive_keep is not None or changes.archive_dir) and not archiver:
        raise InvalidArgument("the cluster has no archiver to keep an archive: name its machine with --archiver")
    machines = _with_processes(description.machines, changes.processes)
    machines += _added_machines(description, changes, used_ids)
    names = ("access_tokens", "archive_keep", "certificate_days", "data_dir", "archive_dir")
    return attrs.evolve(
        description,
        machines=_with_parents(_with_compression(machines, changes.compress), changes.parents),
        clients=_with_clients(description.clients, changes.clients),
        archiver=archiver,
        **{name: value for name in names if (value := getattr(changes, name)) is not None},
    )


def with_gateway_limits(after: Description, before: Description) -> Description:
    """Limit each added machine's gateway like those of the machines that it may replace, so that it opens no access."""

    def limit(machine: Machine) -> Machine:
        limited = [each for each in before.machines if each.role == machine.role and each.has_limited_gateway]
        if not limited or any(each.id == machine.id for each in before.machines):
            return machine
        return machine.with_gateway_grants(_common_grants([each.all_gateway_grants() for each in limited]))

    return attrs.evolve(after, machines=tuple(map(limit, after.machines)))


def _common_grants(gateways: Sequence[Sequence[Grant]]) -> list[Grant]:
    """Return the reads and writes that all ``gateways`` allow. If they share no key, the longest prefixes decide."""
    common = [Grant("read" if "read" in map(highest_role, gateways) else "write")]
    for grants in sorted(gateways, key=lambda grants: -min(len(each.prefix) for each in grants)):
        shared = dict.fromkeys(
            Grant(min(one.role, other.role, key=CLIENT_ROLES.index), max(one.prefix, other.prefix))
            for one in common
            for other in grants
            if one.prefix.startswith(other.prefix) or other.prefix.startswith(one.prefix)
        )
        common = [each for each in shared if sum(other.includes(each) for other in shared) == 1] or common
    return common[:GRANTS_MAX]


def without(description: Description, names: Sequence[str]) -> Description:
    """Forget the machines and clients with these names. A learner that loses all its parents attaches to hosts."""
    gone = {find_directory(description, name) for name in names}
    addresses = {machine.address for machine in description.machines if machine.directory in gone}
    machines = [
        attrs.evolve(machine, parents=tuple(parent for parent in machine.parents if parent not in addresses))
        for machine in description.machines
        if machine.directory not in gone
    ]
    retired = [machine.id for machine in description.machines if machine.directory in gone]
    return attrs.evolve(
        description,
        machines=tuple(machines),
        clients=tuple(client for client in description.clients if client.name not in gone),
        archiver="" if description.archiver in addresses else description.archiver,
        retired_ids=(*description.retired_ids, *retired),
    )


def find_directory(description: Description, name: str) -> str:
    """Return the directory of the client or machine that ``name`` stands for. Raises ``InvalidArgument``."""
    known = {each.directory for each in description.machines} | {each.name for each in description.clients}
    if name in known:
        return name
    try:
        directory = directory_name(parse_address(name).host)
    except InvalidArgument:
        directory = ""
    if directory not in known:
        raise InvalidArgument(f"{name!r} is neither a machine's address nor a client of the cluster {description.name}")
    return directory


def _machine_of(text: str, role: str, number: int, processes: int) -> Machine:
    address, separator, zone = text.partition("@")
    endpoint = parse_address(address)
    if separator and not zone:
        raise InvalidArgument(f"{text!r} has no zone after the @")
    return Machine(address=endpoint.host, port=endpoint.port, role=role, id=number, processes=processes, zone=zone)


def _with_processes(machines: Sequence[Machine], processes: int | None) -> list[Machine]:
    if processes is None:
        return list(machines)
    for machine in machines:
        if machine.role == "host" and machine.processes > processes:
            raise InvalidArgument(
                f"{machine.address} has {machine.processes} processes, and {processes} would abandon their data: "
                "the number can only be raised"
            )
    return [attrs.evolve(each, processes=processes) if each.role == "host" else each for each in machines]


def _added_machines(description: Description, changes: Changes, used_ids: Collection[int]) -> list[Machine]:
    used = {*used_ids, *description.retired_ids, *(machine.id for machine in description.machines)}
    processes = changes.processes or max(host.processes for host in description.hosts)
    parts = min(processes, description.shards) if changes.learner_processes is None else changes.learner_processes
    added = []
    for role, texts, count in (("host", changes.hosts, processes), ("learner", changes.learners, parts)):
        for text in texts:
            if _is_described(description, text, role, changes.learner_processes):
                continue
            number = next((each for each in range(_FIRST_IDS[role], ID_STEP) if each not in used), None)
            if number is None:
                raise InvalidArgument(f"no id is left for the {role} {text}: ids are below {ID_STEP}, and never reused")
            used.add(number)
            added.append(_machine_of(text, role, number, count))
    return added


def _is_described(description: Description, text: str, role: str, parts: int | None) -> bool:
    """Returns whether the machine was added before. Raises ``InvalidArgument`` if it has other settings."""
    wanted = _machine_of(text, role, 1, 1)
    known = next((each for each in description.machines if each.address == wanted.address), None)
    if known is None:
        return False
    has_parts = role == "host" or parts in (None, known.processes)
    if (known.role, known.port, known.zone) != (role, wanted.port, wanted.zone) or not has_parts:
        zone = f"the zone {known.zone}" if known.zone else "no zone"
        raise InvalidArgument(
            f"the address {known.address} is repeated with other settings: it is {known.role} {known.id}, with the "
            f"port {known.port}, {zone} and {counted(known.processes, 'process', 'processes')}. "
            "Give the same settings, or forget the machine first"
        )
    return True


def _with_compression(machines: Sequence[Machine], learners: Sequence[str]) -> list[Machine]:
    addresses = {parse_address(learner).host for learner in learners}
    if unknown := addresses - {machine.address for machine in machines}:
        raise InvalidArgument(f"--compress names {min(unknown)}, which is not a learner of the cluster")
    return [attrs.evolve(each, compress=True) if each.address in addresses else each for each in machines]


def _with_parents(machines: Sequence[Machine], pairs: Sequence[tuple[str, str]]) -> tuple[Machine, ...]:
    parents: dict[str, dict[str, None]] = {}
    for learner, parent in pairs:
        parents.setdefault(parse_address(learner).host, {})[parse_address(parent).host] = None
    if unknown := parents.keys() - {machine.address for machine in machines}:
        raise InvalidArgument(f"{min(unknown)} is given a parent, but is not a learner of the cluster")
    return tuple(attrs.evolve(each, parents=tuple(parents.get(each.address, each.parents))) for each in machines)


def _with_clients(clients: Sequence[Client], added: Sequence[Client]) -> tuple[Client, ...]:
    by_name = {client.name: client for client in clients}
    for client in added:
        if set(grants_of(by_name.setdefault(client.name, client))) != set(grants_of(client)):
            raise InvalidArgument(
                f"the client {client.name} already has another role or prefix, and grants are never merged: "
                f"add --forget {client.name} and list all its grants, or choose another name"
            )
    return tuple(by_name.values())
