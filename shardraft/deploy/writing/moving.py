"""``shardraft deploy move``: gives a machine of a deployment another address. It keeps its id, data and settings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import attrs

from shardraft.deploy.addresses import parse_address
from shardraft.deploy.description import AUTHORITY, DESCRIPTION, Description, Machine, read_description
from shardraft.deploy.directory import Outcome, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.files import locked_directory, write_file
from shardraft.deploy.manifest import GATEWAY
from shardraft.deploy.rollout.order import mark_urgent
from shardraft.deploy.writing import issuing
from shardraft.deploy.writing.rendering import holder_grants, machine_holders
from shardraft.deploy.writing.writer import GENERATED
from shardraft.errors import Conflict
from shardraft.tls.authority import Authority


def move_machine(directory: Path, old: str, new: str) -> Outcome:
    """Change the address ``old`` to ``new``, and update all directories. The outcome lists that machine first.

    The machine keeps its port unless ``new`` has one. A repeated call completes an interrupted one.
    Raises ``InvalidArgument`` or ``Conflict`` if the machine cannot have that address, and then writes nothing.
    """
    read_description(directory)  # This names the cause if there is no directory to lock.
    source, target = parse_address(old), parse_address(new)
    with locked_directory(directory):
        before = read_description(directory)
        authority = Authority(directory / AUTHORITY)
        authority.check_reissues(holder_grants(before), "first run shardraft deploy update with --keep-former")
        addresses = {each.address for each in before.machines}
        is_repeated = source.host not in addresses and target.host in addresses
        if not is_repeated:
            machine = before.machine(source.host)
            has_port = new.count(":") == 1 or "]:" in new
            moved = attrs.evolve(machine, address=target.host, port=target.port if has_port else machine.port)
            after = _with_machine(before, machine, moved)
            # These steps precede the new description, so that the same command repeats them after an interruption.
            if moved.address != machine.address:
                _rename_directories(directory, machine, moved)
                gateway = machine_holders(after, moved)[GATEWAY]
                issuing.issue(authority, gateway, after.certificate_days, dropped=[machine.address])
            mark_urgent(directory / moved.directory)
            write_file(directory / DESCRIPTION, after.encode())
    outcome = update_deployment(directory)
    # While the machine is unreachable at its listed address, no other host can be stopped safely.
    machines = sorted(outcome.machines, key=lambda each: each.address != target.host)
    outdated = _outdated_variables(directory, outcome.description, source.host) if source.host != target.host else ()
    return attrs.evolve(outcome, machines=tuple(machines), warnings=(*outcome.warnings, *outdated))


def _outdated_variables(directory: Path, description: Description, former: str) -> Iterator[str]:
    """Yield a warning for each variable that names the ``former`` address. ``update`` keeps the operator's values."""
    mention = re.compile(rf"(?<![\w.-]){re.escape(former)}(?![\w.-])")
    for machine in description.machines:
        path = directory / machine.directory / f"{machine.name}.env"
        for name, value in read_environment(path).items():
            if mention.search(value):
                yield f"{path}: {name} still names {former}: change it, and run shardraft deploy update"


def _with_machine(description: Description, machine: Machine, moved: Machine) -> Description:
    """Replace ``machine``, and every reference to its address. Raises ``InvalidArgument``."""

    def current(address: str) -> str:
        return moved.address if address == machine.address else address

    machines = [moved if each.id == moved.id else each for each in description.machines]
    return attrs.evolve(
        description,
        machines=tuple(attrs.evolve(each, parents=tuple(map(current, each.parents))) for each in machines),
        peers=tuple(moved.peer if peer == machine.peer else peer for peer in description.peers),
        archiver=current(description.archiver),
    )


def _rename_directories(directory: Path, machine: Machine, moved: Machine) -> None:
    """Rename the machine's directory, and the generated files by which ``update`` recognizes the operator's edits."""
    roots = [root for root in (directory, directory / GENERATED) if (root / machine.directory).exists()]
    for root in roots:
        if (root / moved.directory).exists():
            raise Conflict(
                f"{root / moved.directory} exists, and the machine's directory needs that name: move it away"
            )
    for root in roots:
        (root / machine.directory).rename(root / moved.directory)
