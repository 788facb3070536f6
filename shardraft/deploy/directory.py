"""Creates and updates the operator's directory: a description, a CA, and the directories of machines and clients."""

from __future__ import annotations

import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from shlex import quote
from typing import Final

import attrs

from shardraft.access.grants import check_new_grants
from shardraft.access.roles import CLUSTER_NAME
from shardraft.deploy.changes import (
    Changes,
    find_directory,
    new_description,
    with_changes,
    with_gateway_limits,
    without,
)
from shardraft.deploy.description import (
    AUTHORITY,
    DESCRIPTION,
    Client,
    Description,
    Machine,
    grants_of,
    read_description,
)
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.files import locked_directory, write_file
from shardraft.deploy.manifest import GATEWAY
from shardraft.deploy.rollout.order import mark_urgent_machines
from shardraft.deploy.writing import issuing
from shardraft.deploy.writing.rebuilding import (
    InstalledCopy,
    describe,
    directories_to_renew,
    rebuilding_warnings,
    restore_files,
)
from shardraft.deploy.writing.rendering import client_holder, holder_grants, holder_names, machine_holders, manifest_of
from shardraft.deploy.writing.rotation import START, STEPS, SWITCH, Rotation
from shardraft.deploy.writing.writer import Writer, check_no_adopted_tokens, delete_directory
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, Unavailable
from shardraft.shards.parts import ID_STEP
from shardraft.tls.authority import CA_KEY, Authority
from shardraft.tls.credentials import CERTIFICATE
from shardraft.tls.key_directories import GITIGNORE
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
    expect_arguments: tuple[str, ...] = ()
    """The arguments of each ``shardraft expect`` that tells the cluster about added or forgotten services."""
    rotation_step: str = ""
    """The last step of the CA's rotation, or "" if none is in progress."""


def init_deployment(
    directory: Path,
    changes: Changes,
    *,
    name: str | None = None,
    shards: int | None = None,
    http_port: int | None = None,
    voters: int | None = None,
) -> Outcome:
    """Describe a new cluster in ``directory``, and write all its files. The default ``name`` is the directory's.

    Five or more hosts need ``voters``; fewer get three.
    Raises ``InvalidArgument`` for a layout that cannot work, and ``Conflict`` unless the directory is new or empty.
    In both cases nothing is written.
    """
    if name is None:
        name = directory.resolve().name
        if not re.fullmatch(CLUSTER_NAME, name):
            raise InvalidArgument(f"the directory's name {name!r} is not valid for a cluster: give one with --cluster")
    description = new_description(name, changes, shards, http_port, voters)
    _check_added_clients(changes, ())
    with _new_directory(directory, description):
        outcome = _write(directory, description)
    return attrs.evolve(outcome, expect_arguments=_expect_arguments(None, description))


def rebuild_deployment(directory: Path, copies: Sequence[Path]) -> Outcome:
    """Write a lost deployment again, from ``copies`` of /etc/shardraft of all its machines.

    The result has a new CA, and is at the step "start" of a rotation. Its only client is the operator.
    Raises ``InvalidArgument`` for unusable copies, and ``Conflict`` unless the directory is new or empty.
    """
    installed = [InstalledCopy(path) for path in copies]
    description = describe(installed)
    if (directory / DESCRIPTION).exists():
        raise Conflict(f"{directory} already describes a cluster: move it away, or choose a new directory")
    with _new_directory(directory, description):
        restore_files(directory, description, installed)
        outcome = _write(directory, description, directories_to_renew(description, installed))
    return attrs.evolve(outcome, warnings=(*outcome.warnings, *rebuilding_warnings(description, installed)))


@contextmanager
def _new_directory(directory: Path, description: Description) -> Iterator[None]:
    """Create and lock a directory with only a CA. Raises ``Conflict`` if it is not empty."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked_directory(directory):
        if (directory / DESCRIPTION).exists():
            raise Conflict(f"{directory} already describes a cluster: change it with shardraft deploy update")
        if any(directory.iterdir()):
            raise Conflict(f"{directory} is not empty: choose a new directory")
        # The directory may have existed, empty. It gets the keys all the same.
        write_file(directory / GITIGNORE, b"# This directory has private keys. Back it up outside Git.\n*\n")
        Authority.create(directory / AUTHORITY, description.name, _authority_days(description))
        yield


def update_deployment(
    directory: Path,
    changes: Changes | None = None,
    *,
    renew: Sequence[str] = (),
    renew_all: bool = False,
    forget: Sequence[str] = (),
    rotate_ca: str = "",
    force: bool = False,
    keep_former: bool = False,
    timeout_seconds: float = 10,
) -> Outcome:
    """Apply ``changes``, renew the certificates that expire soon, and bring all directories up to date.

    ``renew`` and ``forget`` name machines by address, and clients. Forgetting revokes their certificates and deletes
    their directories. A host must have left the cluster, which is asked unless ``force`` is set.
    ``rotate_ca`` is "start", "switch" or "finish". Unless ``force`` is set, all machines must have the step before.
    Unless ``keep_former`` is set, a certificate loses a right only after it has been revoked.

    Raises ``InvalidArgument`` for invalid changes, ``Conflict`` for a host that is still a member or a step out of
    order, and ``Unavailable`` if the cluster does not answer. In these cases nothing is written.
    """
    if rotate_ca and rotate_ca not in STEPS:
        raise InvalidArgument(f"the step of a rotation must be start, switch or finish, not {rotate_ca!r}")
    changes = changes or Changes()
    read_description(directory)  # This names the cause if there is no directory to lock.
    with locked_directory(directory):
        before = read_description(directory)
        authority = _authority_of(directory, before)
        kept = without(before, forget)
        after = with_changes(kept, changes, issuing.certified_ids(authority))
        after = with_gateway_limits(after, before)
        _check_added_clients(changes, before.clients)
        _check_edited_grants(authority, kept, changes.confirmed_prefixes)
        if not keep_former:
            forgotten = holder_names(before) - holder_names(kept)  # These are revoked below.
            wanted = {name: grants for name, grants in holder_grants(after).items() if name not in forgotten}
            authority.check_reissues(wanted)
        renewing = _directories_of(after) if renew_all else {find_directory(after, name) for name in renew}
        removed = [host for host in before.hosts if host.id in kept.retired_ids]
        if removed and not force:
            _check_removed(directory, kept, removed, timeout_seconds)
        check_no_adopted_tokens(directory, after)
        rotation = Rotation(authority.folder)
        if rotate_ca == START and (renewing or after != before):
            raise InvalidArgument("no machine trusts the new CA yet, so start its rotation without other changes")
        rotation.check(rotate_ca, kept, timeout_seconds, force=force)
        if rotate_ca:
            rotation.advance(rotate_ca, _authority_days(after))
        # These steps precede the new description, so that the same command repeats them after an interruption.
        revoked = sorted(holder_names(before) - (holder_names(kept) & holder_names(after)))
        issuing.revoke(Authority(authority.folder), revoked)
        for name in _directories_of(before) - _directories_of(kept):
            delete_directory(directory, name)
        outcome = _write(directory, after, renewing)
        warnings = [*outcome.warnings, *_settings_warnings(directory, before, after)]
    warnings += [*_gateway_warnings(directory, before, after), *_git_warnings(directory)]
    if before.archiver and not after.archiver:
        warnings.append("the archiver's machine was forgotten: name another")
    if revoked and not rotation.can_revoke:
        warnings.append("the former CA's key is lost, so its certificates stay valid until --rotate-ca finish")
    expect_arguments = _expect_arguments(before, after)
    return attrs.evolve(outcome, revoked=tuple(revoked), warnings=tuple(warnings), expect_arguments=expect_arguments)


def _write(directory: Path, description: Description, renew: set[str] | None = None) -> Outcome:
    authority, rotation = Authority(directory / AUTHORITY), Rotation(directory / AUTHORITY)
    issuing.combine_lists(authority)
    rotation.share_revocations()
    # The ids are stored before any file uses them. The digests are stored last, so that the update after an
    # interruption still lists every changed directory.
    write_file(directory / DESCRIPTION, description.encode())
    mark_urgent_machines(directory, description, authority)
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
        warnings=(*written.warnings(), *writer.warnings, *_authority_warnings(written, authority, rotation)),
        rotation_step=rotation.step,
    )


def _check_added_clients(changes: Changes, clients: Sequence[Client]) -> None:
    existing = {client.name: grants_of(client) for client in clients}
    for client in changes.clients:
        check_new_grants(grants_of(client), existing.get(client.name, ()), changes.confirmed_prefixes)


def _check_edited_grants(authority: Authority, description: Description, confirmed: Sequence[str]) -> None:
    """Check the grants that the operator has written into the description, which no certificate has yet."""
    holders = [(machine_holders(description, each)[GATEWAY], each.digest) for each in description.machines]
    for holder, digest in holders + [(client_holder(each), each.digest) for each in description.clients]:
        issued = issuing.grants_in(authority.folder / holder.name)
        if issued or not digest:  # Otherwise the certificate was lost, and its replacement is a renewal.
            try:
                check_new_grants(holder.grants, issued, confirmed)
            except InvalidArgument as error:
                raise InvalidArgument(f"{DESCRIPTION} gives {holder.name} a new grant, and {error}") from None


def _gateway_warnings(directory: Path, before: Description, after: Description) -> Iterator[str]:
    """Report the added machines whose gateways have taken over the limits of others."""
    former_ids = {machine.id for machine in before.machines}
    for machine in after.machines:
        if machine.has_limited_gateway and machine.id not in former_ids:
            fields = "gateway_grants" if machine.gateway_grants else "gateway_role and gateway_prefix"
            grants = ", ".join(grant.printable() for grant in machine.all_gateway_grants())
            yield (
                f"the gateway of {machine.address} has only {grants}, "
                f"because another {machine.role}'s is limited. To change that, edit its {fields} in "
                f"{directory / DESCRIPTION}, and run shardraft deploy update {quote(str(directory))}"
            )


def _settings_warnings(directory: Path, before: Description, after: Description) -> Iterator[str]:
    """Warn of added machines that lack the others' settings file. Some settings must be the same on all hosts."""

    def environment_of(machine: Machine) -> Path:
        return directory / machine.directory / manifest_of(after, machine).environment_file

    former_ids = {machine.id for machine in before.machines}
    for machine in [each for each in after.machines if each.id not in former_ids]:
        name = f"SHARDRAFT_{machine.role.upper()}_CONFIG"
        files = {each: path for each in after.machines if (path := read_environment(environment_of(each)).get(name))}
        if files and machine not in files:
            other, path = next(iter(files.items()))
            yield (
                f"{machine.address} has the default settings, unlike {other.address}: before the rollout, copy that "
                f"machine's settings file, and add {name}={path} to {environment_of(machine)}"
            )


def _git_warnings(directory: Path) -> Iterator[str]:
    """Warn of a deployment from an earlier version. It gets no file unasked, since it may be in Git on purpose."""
    path = directory / GITIGNORE
    if not path.exists() and any((parent / ".git").exists() for parent in path.resolve().parents):
        yield f"{directory} is in a Git checkout, which may stage its private keys: run echo '*' > {quote(str(path))}"


def _authority_warnings(description: Description, authority: Authority, rotation: Rotation) -> Iterator[str]:
    if warning := issuing.authority_warning(authority):
        yield warning
    for key in rotation.keys:
        # Git and zip archives do not keep a file's mode.
        if key.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
            yield f"other users can read {key}, which can sign any certificate: run chmod 600 {quote(str(key))}"
    if rotation.step == SWITCH:
        for path in sorted(authority.folder.glob(f"[!.]*/{CERTIFICATE}")):
            if path.parent.name not in holder_names(description) and authority.current_serial(path.parent.name) is None:
                yield f"{path} is from the former CA, and not in the description: issue it again before the last step"


def _authority_days(description: Description) -> int:
    return max(_CA_DAYS_MIN, description.certificate_days)


def _expect_arguments(before: Description | None, after: Description) -> tuple[str, ...]:
    """Return the arguments of the ``shardraft expect`` commands that follow a change of the description."""

    def services(description: Description) -> list[str]:
        learners = [str(machine.id) for machine in description.machines if machine.role == "learner"]
        return [*learners, *(["archive"] if description.archiver else [])]

    former, current = services(before) if before else [], services(after)
    added = " ".join(each for each in current if each not in former)
    removed = " ".join(each for each in former if each not in current)
    return tuple(filter(None, [added, removed and f"{removed} --undo"]))


def _authority_of(directory: Path, description: Description) -> Authority:
    folder = directory / AUTHORITY
    if not (folder / CA_KEY).exists():
        raise InvalidArgument(
            f"{folder / CA_KEY} is missing: restore it, because an update signs certificates. "
            "If it is lost, write a new directory with shardraft deploy rebuild"
        )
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
