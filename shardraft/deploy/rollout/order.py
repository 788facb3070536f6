"""The order in which a rollout installs the machines.

The description does not show which machine the others depend on after a change. So the commands leave a mark for such
a machine, as an empty file, and a rollout deletes it once that machine is installed.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.deploy.description import Description, Machine
from shardraft.deploy.files import write_file
from shardraft.deploy.writing import issuing
from shardraft.deploy.writing.writer import GENERATED
from shardraft.tls.authority import Authority

_URGENT: Final = "install-first"
"""The machine has moved, has a revoked certificate, or is a new host. Other hosts may need it for their quorum."""
_UNFINISHED: Final = "install-unfinished"
"""The host's installation has begun. It may be down or in maintenance mode, and then no other host can restart."""


def rollout_order(directory: Path, description: Description, *, is_founding: bool, has_wheel: bool) -> list[Machine]:
    """Return all machines in the order of their installation."""
    # Once the last host is upgraded, the feature level rises, and the hosts refuse learners of the former version.
    first_role = "learner" if has_wheel and not is_founding else "host"

    def depth(machine: Machine) -> int:
        return max((1 + depth(description.machine(parent)) for parent in machine.parents), default=0)

    def rank(machine: Machine) -> tuple[int, ...]:
        marks = () if is_founding else (_URGENT, _UNFINISHED)
        lacks_mark = [not _mark_path(directory / machine.directory, mark).exists() for mark in marks]
        return *lacks_mark, machine.role != first_role, not description.is_founder(machine), depth(machine)

    machines = sorted(description.machines, key=rank)
    if first_role == "learner":  # Even if every host has a mark, one must follow the learners.
        last_host = next(machine for machine in reversed(machines) if machine.role == "host")
        machines.sort(key=lambda machine: machine is last_host)
    return machines


def mark_urgent_machines(directory: Path, description: Description, authority: Authority) -> None:
    """Mark added hosts and the holders of newly revoked certificates. Call this before their directories change."""
    revoked, names = issuing.revoked_serials(authority.folder), authority.issued()
    is_new_deployment = not any(machine.revision for machine in description.machines)
    for machine in () if is_new_deployment else description.machines:
        path = directory / machine.directory
        is_revoked = machine.name in map(names.get, revoked - issuing.revoked_serials(path / machine.name))
        if is_revoked or (machine.role == "host" and not machine.revision):
            mark_urgent(path)


def mark_urgent(machine_directory: Path) -> None:
    write_file(_mark_path(machine_directory, _URGENT), b"")


def mark_unfinished(machine_directory: Path) -> None:
    with suppress(OSError):  # A deployment can be rolled out from a read-only directory.
        _mark_path(machine_directory, _UNFINISHED).touch()


def clear_marks(machine_directory: Path) -> None:
    for mark in (_URGENT, _UNFINISHED):
        with suppress(OSError):
            _mark_path(machine_directory, mark).unlink()


def _mark_path(machine_directory: Path, mark: str) -> Path:
    return machine_directory.parent / GENERATED / machine_directory.name / mark
