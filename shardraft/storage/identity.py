"""The identity of a data directory: creating the directory, checking its identity, and advancing it at each start.

The identity is stored three times: in the ``identity`` file, in the log and in the state. All three must agree, because
a voter that starts from an empty, foreign or outdated disk could vote twice in one term (docs/protocol/identity.md,
"Host identity"). Each start advances all three to the next incarnation, with a new boot nonce. It takes four steps, and
each is durable before the next begins:

  1. Write the next identity to ``identity.starting``.
  2. Write it to the log.
  3. Write it to the state.
  4. Rename ``identity.starting`` to ``identity``.

After a crash between two steps, the log and the state each match one of the two files, and the next start first
completes the remaining steps. A log or state with any other identity is rejected.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final, Protocol

from shardraft.errors import StorageError
from shardraft.platform.durable import rename_file, replace_file, sync_directory
from shardraft.storage.directory import CREATING_NAME, RESTORING_NAME, DataDirectory, DirectoryLock
from shardraft.storage.environment import NEW_MAP_BYTES
from shardraft.storage.inspection import REPLACE_HOST
from shardraft.storage.log.log import SegmentedLog
from shardraft.storage.siblings import own_files
from shardraft.storage.state.writing import StateEnvironment
from shardraft.types import HostId, Identity
from shardraft.wire.stored import decode_identity, encode_identity

_NAMES_IN_BLANK: Final = frozenset({CREATING_NAME, f"{CREATING_NAME}.tmp", RESTORING_NAME})


class IdentitySource(Protocol):
    """A log or state whose stored identity can be read."""

    @property
    def path(self) -> Path: ...

    def read_identity(self) -> Identity: ...


class IdentityHolder(IdentitySource, Protocol):
    """A log or state whose stored identity can also be replaced, as each start does."""

    def write_identity(self, identity: Identity) -> None: ...


def read_identity_file(path: Path) -> Identity | None:
    """Return the identity in a file, or None if the file does not exist.

    Raises ``StorageError`` if the file is unreadable, empty or corrupt.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(
            f"{path} cannot be read ({error.strerror}): check the disk and the owner of the file"
        ) from error
    if not content:
        raise StorageError(f"{path} is empty (0 bytes), its contents were lost: {REPLACE_HOST}")
    try:
        return decode_identity(content)
    except StorageError as error:
        raise StorageError(f"{path}: {error}") from error


def has_identity(directory: Path) -> bool:
    """Returns whether the directory has an identity file. If so, it must be opened and never created again."""
    return DataDirectory(directory).identity.exists()


def create_data_directory(
    directory: Path, cluster_id: bytes, host: HostId, incarnation: int = 0, parts: int = 0
) -> None:
    """Create the data directory of a host that has never run. Raises ``StorageError`` if the directory holds data.

    ``directory`` may already exist if it is empty (apart from ``lost+found`` and siblings), or if an earlier attempt to
    create it was interrupted.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise StorageError(f"{directory} cannot be made ({error.strerror}): choose another data directory") from error
    paths = DataDirectory(directory)
    lock = DirectoryLock(paths)
    try:
        _check_blank(paths, host)
        _fill(paths, Identity(cluster_id, host, incarnation, 0, parts))
    except OSError as error:
        raise StorageError(f"{directory} cannot be written ({error.strerror}): check the disk") from error
    finally:
        lock.release()


def discard_unused(directory: Path) -> None:
    """Mark a directory that never joined a cluster as incomplete, so that ``create_data_directory`` overwrites it.

    Raises ``StorageError``.
    """
    paths = DataDirectory(directory)
    try:
        replace_file(paths.creating, b"")
        paths.identity.unlink()
        sync_directory(directory)
    except OSError as error:
        raise StorageError(f"{directory} cannot be written ({error.strerror}): check the disk") from error


def _check_blank(paths: DataDirectory, host: HostId) -> None:
    if paths.creating.exists() and not paths.identity.exists():
        # An interrupted creation. No host has run from this directory, because the identity file is written last.
        shutil.rmtree(paths.log, ignore_errors=True)
        shutil.rmtree(paths.state, ignore_errors=True)
        return
    found = [name for name in own_files(paths.path, host) if name not in _NAMES_IN_BLANK]
    if found:
        raise StorageError(
            f"{paths.path} is not empty ({found[0]} is there): open it if it is this host's data directory, "
            "otherwise choose another for a host that never ran"
        )


def _fill(paths: DataDirectory, identity: Identity) -> None:
    replace_file(paths.creating, b"")
    paths.log.mkdir(mode=0o700)
    SegmentedLog.create(paths.log, identity)
    paths.state.mkdir(mode=0o700)
    state = StateEnvironment(paths.state, NEW_MAP_BYTES, create=True)
    try:
        state.write_format(identity)
    finally:
        state.close()
    sync_directory(paths.state)
    replace_file(paths.identity, encode_identity(identity))
    paths.creating.unlink()
    sync_directory(paths.path)
    sync_directory(paths.path.resolve().parent)


def mark_superseded(directory: DataDirectory, reason: str) -> None:
    """Permanently forbid starting from this directory, because other hosts have seen a later incarnation of its host.

    Every start increments the incarnation, so without this marker enough restarts would make an outdated disk look
    current. Raises ``StorageError`` if the marker cannot be written.
    """
    try:
        replace_file(directory.superseded, reason.encode())
    except OSError as error:
        raise StorageError(f"{directory.superseded} cannot be written ({error.strerror}): {reason}") from error


def _check_not_superseded(directory: DataDirectory) -> None:
    try:
        reason = directory.superseded.read_text(errors="replace")
    except FileNotFoundError:
        return
    except OSError as error:
        raise StorageError(f"{directory.superseded} cannot be read ({error.strerror}): check the disk") from error
    raise StorageError(f"{directory.path} was refused by another host of its cluster: {reason}")


def check_directory(directory: DataDirectory, cluster_id: bytes | None, host: HostId | None) -> Identity:
    """Return the identity of a data directory, after checking that it belongs to ``cluster_id`` and ``host``.

    None matches any cluster or host. Raises ``StorageError`` if the directory has no identity, belongs to another
    cluster or host, or is marked as superseded.
    """
    identity = read_identity_file(directory.identity)
    if identity is None and directory.creating.exists():
        raise StorageError(f"the making of {directory.path} was interrupted and nothing ran from it: make it again")
    if identity is None:
        raise StorageError(_without_identity(directory))
    if cluster_id is not None and identity.cluster_id != cluster_id:
        raise StorageError(
            f"{directory.path} belongs to cluster {identity.cluster_id.hex()}, this host to {cluster_id.hex()}: "
            "give the data directory of this cluster, or an empty one to a host that never ran"
        )
    if host is not None and identity.host != host:
        raise StorageError(
            f"{directory.path} belongs to host {identity.host}, not to host {host}: "
            "give each host its own data directory"
        )
    _check_not_superseded(directory)
    return identity


def _without_identity(directory: DataDirectory) -> str:
    if directory.log.exists() or directory.state.exists():
        return (
            f"{directory.path} has data and no identity file, so its host is unknown: "
            f"put the file back if it was moved, otherwise {REPLACE_HOST}"
        )
    if not directory.path.is_dir():
        return (
            f"{directory.path} does not exist: check that the disk is mounted; if it was lost, never start this host "
            "id again on an empty directory, but a new host under a new id"
        )
    return (
        f"{directory.path} is blank (no identity file): check the path and that the disk is mounted; if it was lost, "
        "never start this host id again on an empty directory, but a new host under a new id"
    )


def begin_incarnation(
    directory: DataDirectory, current: Identity, holders: tuple[IdentityHolder, ...], boot_nonce: int
) -> Identity:
    """Check that the identity file, the log and the state agree, and advance all three to the next incarnation.

    An interrupted earlier start is completed first. Returns the new identity.
    """
    starting = read_identity_file(directory.starting)
    if starting is not None:
        check_holders(directory, (current, starting), holders)
        _finish(directory, starting, holders)
        current = starting
    else:
        check_holders(directory, (current,), holders)
    following = Identity(current.cluster_id, current.host, current.incarnation + 1, boot_nonce, current.parts)
    replace_file(directory.starting, encode_identity(following))
    _finish(directory, following, holders)
    return following


def check_holders(
    directory: DataDirectory, expected: tuple[Identity, ...], holders: tuple[IdentitySource, ...]
) -> None:
    """Raise ``StorageError`` unless each of ``holders`` (the log and the state) stores an identity in ``expected``.

    ``expected`` is ordered oldest first.
    """
    if any((its.cluster_id, its.host) != (expected[0].cluster_id, expected[0].host) for its in expected):
        raise StorageError(f"{directory.starting} belongs to another host than {directory.identity}: {REPLACE_HOST}")
    for holder in holders:
        found = holder.read_identity()
        if found in expected:
            continue
        if (found.cluster_id, found.host) != (expected[0].cluster_id, expected[0].host):
            raise StorageError(
                f"{holder.path} belongs to host {found.host} of cluster {found.cluster_id.hex()}, "
                f"but {directory.identity} says host {expected[0].host} of cluster {expected[0].cluster_id.hex()}: "
                "put back the directory that belongs here"
            )
        raise StorageError(
            f"{holder.path} was last used by start {found.incarnation} of this host, {directory.identity} by start "
            f"{expected[-1].incarnation}: one of them is an older copy; put back what belongs together, "
            f"otherwise {REPLACE_HOST} (copies of directories are not backups: see shardraft backup and restore)"
        )


def _finish(directory: DataDirectory, identity: Identity, holders: tuple[IdentityHolder, ...]) -> None:
    for holder in holders:
        holder.write_identity(identity)
    rename_file(directory.starting, directory.identity)
