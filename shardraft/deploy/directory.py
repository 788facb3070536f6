"""Creates and updates the operator's directory: a description, a CA, and the directories of machines and clients."""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy import issuing
from shardraft.deploy.changes import Changes, find_directory, new_description, with_changes, without
from shardraft.deploy.description import (
    AUTHORITY,
    DESCRIPTION,
    VOTERS_DEFAULT,
    Client,
    Description,
    Machine,
    read_description,
)
from shardraft.deploy.files import write_file
from shardraft.deploy.manifest import GATEWAY
from shardraft.deploy.rendering import holder_names
from shardraft.deploy.writing import Writer, delete_directory
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, Unavailable
from shardraft.shards.parts import ID_STEP
from shardraft.tls.authority import CA_KEY, Authority
from shardraft.tls.roles import CLUSTER_NAME
from shardraft_router.blocking import open_router

_CA_DAYS_MIN: Final = 3650


@attrs.frozen(slots=True, kw_only=True)
class Outcome:
    """The description after a command, and what remains for the operator to do."""

    description: Description
    machines: tuple[Machine, ...]
    """The machines that need an install, because their directories are new or have changed.

    Those with a replaced certificate come first, because a revocation list on the others would cut them off.
    """
    clients: tuple[Client, ...]
    """The clients whose directories are new or have changed."""
    renewed: tuple[str, ...]
    """The names of the certificates that were replaced."""
    revoked: tuple[str, ...]
    warnings: tuple[str, ...]


def init_deployment(
    directory: Path,
    changes: Changes,
    *,
    name: str | None = None,
    shards: int | None = None,
    http_port: int | None = None,
    voters: int = VOTERS_DEFAULT,
) -> Outcome:
    """Describe a new cluster in ``directory``, and write all its files. The default ``name`` is the directory's.

    Raises ``InvalidArgument`` for a layout that cannot work, and ``Conflict`` unless the directory is new or empty.
    In both cases nothing is written.
    """
    if name is None:
        name = directory.resolve().name
        if not re.fullmatch(CLUSTER_NAME, name):
            raise InvalidArgument(f"the directory's name {name!r} is not valid for a cluster: give one with --cluster")
    description = new_description(name, changes, shards, http_port, voters)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(directory):
        if (directory / DESCRIPTION).exists():
            raise Conflict(f"{directory} already describes a cluster: change it with shardraft deploy update")
        if any(directory.iterdir()):
            raise Conflict(f"{directory} is not empty: choose a new directory")
        days = max(_CA_DAYS_MIN, description.certificate_days)
        return _write(directory, description, Authority.create(directory / AUTHORITY, description.name, days))


def update_deployment(
    directory: Path,
    changes: Changes | None = None,
    *,
    renew: Sequence[str] = (),
    renew_all: bool = False,
    forget: Sequence[str] = (),
    force: bool = False,
    timeout_seconds: float = 10,
) -> Outcome:
    """Apply ``changes``, renew the certificates that expire soon, and bring all directories up to date.

    ``renew`` and ``forget`` name machines by address, and clients. Forgetting revokes their certificates and deletes
    their directories. A host must have left the cluster, which is asked unless ``force`` is set.

    Raises ``InvalidArgument`` for invalid changes, ``Conflict`` for a host that is still a member, and ``Unavailable``
    if the cluster does not answer. In these cases nothing is written.
    """
    read_description(directory)  # This names the cause if there is no directory to lock.
    with _locked(directory):
        before = read_description(directory)
        authority = _authority_of(directory, before)
        kept = without(before, forget)
        after = with_changes(kept, changes or Changes(), issuing.certified_ids(authority))
        renewing = _directories_of(after) if renew_all else {find_directory(after, name) for name in renew}
        removed = [host for host in before.hosts if host.id in kept.retired_ids]
        if removed and not force:
            _check_removed(directory, kept, removed, timeout_seconds)
        # These steps precede the new description, so that the same command repeats them after an interruption.
        revoked = sorted(holder_names(before) - (holder_names(kept) & holder_names(after)))
        issuing.revoke(authority, revoked)
        for name in _directories_of(before) - _directories_of(kept):
            delete_directory(directory, name)
        outcome = _write(directory, after, authority, renewing)
    lost = ["the archiver's machine was forgotten: name another"] if before.archiver and not after.archiver else []
    return attrs.evolve(outcome, revoked=tuple(revoked), warnings=(*outcome.warnings, *lost))


def _write(directory: Path, description: Description, authority: Authority, renew: set[str] | None = None) -> Outcome:
    # The ids are stored before any file uses them. The digests are stored last, so that the update after an
    # interruption still lists every changed directory.
    write_file(directory / DESCRIPTION, description.encode())
    writer = Writer(directory, description, authority, renew or ())
    written = writer.write()
    write_file(directory / DESCRIPTION, written.encode())
    machines = zip(description.machines, written.machines, strict=True)
    clients = zip(description.clients, written.clients, strict=True)
    changed = [new for old, new in machines if old.digest != new.digest]
    return Outcome(
        description=written,
        machines=tuple(sorted(changed, key=lambda machine: machine.name not in writer.renewed)),
        clients=tuple(new for old, new in clients if old.digest != new.digest),
        renewed=tuple(writer.renewed),
        revoked=(),
        warnings=(*written.warnings(), *writer.warnings),
    )


def _authority_of(directory: Path, description: Description) -> Authority:
    folder = directory / AUTHORITY
    if not (folder / CA_KEY).exists():
        raise InvalidArgument(f"{folder / CA_KEY} is missing: restore it, because an update signs certificates")
    authority = Authority(folder)
    if authority.cluster != description.name:
        raise InvalidArgument(f"the CA in {folder} belongs to the cluster {authority.cluster}, not {description.name}")
    return authority


def _directories_of(description: Description) -> set[str]:
    return {machine.directory for machine in description.machines} | {client.name for client in description.clients}


def _check_removed(directory: Path, kept: Description, hosts: Sequence[Machine], timeout_seconds: float) -> None:
    """Raise unless ``hosts`` have left the cluster. Revoking a member's certificate could cost a shard its quorum."""
    endpoints = [str(host.endpoint) for host in kept.hosts]
    # Any certificate may fetch the shard map, and unlike a client's, this one always exists.
    certificates = directory / kept.hosts[0].directory / GATEWAY
    try:
        with open_router(endpoints, certificates=certificates, timeout_seconds=timeout_seconds) as router:
            members = {host % ID_STEP for host in router.admin.addresses()}
    except ShardraftError as error:
        raise Unavailable(
            f"the cluster could not confirm that {hosts[0].address} was removed ({error}); --force skips this check"
        ) from None
    for host in hosts:
        if host.id in members:
            raise Conflict(
                f"{host.address} is still a member of the cluster: first run shardraft drain machine:{host.id} "
                f"and shardraft member remove --host machine:{host.id}"
            )


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Exclude other commands, which could give out the same id. ``shardraft tokens`` takes the same lock."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
