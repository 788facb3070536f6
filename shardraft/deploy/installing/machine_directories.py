"""The directories in which a machine keeps its data and its archive: chooses them, prepares them, moves them aside."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.installing.system import Account, System
from shardraft.deploy.installing.units import (
    ARCHIVE_UNIT,
    file_name,
    installed_location,
    main_unit,
    read_overrides,
    settings_of,
)
from shardraft.deploy.manifest import Manifest
from shardraft.errors import Conflict
from shardraft.platform.durable import sync_directory

_ASIDE: Final = "stranded"
_ARCHIVE_LOCK: Final = "archiver.lock"
"""Every directory in which an archiver has run has this file."""


@attrs.frozen(slots=True)
class Place:
    """Where a service keeps its files."""

    path: Path
    location: Path | None
    """The argument for ``unit_text``."""
    has_moved: bool = False
    """Whether the installed unit names another directory."""


def data_place(
    manifest: Manifest, variables: Mapping[str, str], system: System, warn: Callable[[str], None], *, rejoin: bool
) -> Place:
    """Return the data directory. An installed machine keeps its own until the operator has moved or lost the data."""
    unit = main_unit(manifest)

    def place(location: Path | None) -> Place:
        return Place((location or system.data_root) / str(manifest.id), location)

    described = place(Path(manifest.data_dir) if manifest.data_dir else None)
    current = place(installed_location(system.unit_dir, unit))
    if command := _overriding_command(system, unit, manifest):
        given = re.search(r"""--data-dir[ =]+(?:"([^"]+)"|'([^']+)'|(\S+))""", command)
        text = "".join(given.groups("")) if given else variables.get(f"SHARDRAFT_{manifest.role.upper()}_DATA_DIR", "")
        if text.startswith("/"):
            if manifest.data_dir and Path(text) != described.path:
                warn(f"the data stays in {text}, because an override of {unit} replaces ExecStart; see systemctl cat")
            return Place(Path(text), current.location)
    if current.path == described.path or not (system.unit_dir / file_name(unit)).exists():
        return described
    # Two empty directories prove nothing, because the volume with the data may only be unmounted.
    is_same = current.path.resolve() == described.path.resolve()
    if is_same or (not has_files(current.path) and (rejoin or has_files(described.path))):
        return attrs.evolve(described, has_moved=True)
    warn(_kept_warning("the data", current.path, described.path, unit))
    return current


def archive_place(manifest: Manifest, system: System, warn: Callable[[str], None]) -> Place:
    """Return the directory of the archive. An installed machine keeps its own while that has files."""

    def place(location: Path | None) -> Place:
        return Place(location or system.archive_dir, location)

    described = place(Path(manifest.archive_dir) if manifest.archive_dir else None)
    current = place(installed_location(system.unit_dir, ARCHIVE_UNIT))
    if given := re.search(r" archive +(/\S+)", _overriding_command(system, ARCHIVE_UNIT, manifest)):
        if manifest.archive_dir and Path(given[1]) != described.path:
            warn(f"the archive stays in {given[1]}, because an override of {ARCHIVE_UNIT} replaces ExecStart")
        return Place(Path(given[1]), current.location)
    if current.path == described.path:
        return described
    if has_files(current.path) and current.path.resolve() != described.path.resolve():
        warn(_kept_warning("the archive", current.path, described.path, ARCHIVE_UNIT))
        return current
    if has_files(described.path) and not (described.path / _ARCHIVE_LOCK).exists():
        raise Conflict(f"{described.path} has other files than an archive: name a new or empty one with --archive-dir")
    return attrs.evolve(described, has_moved=True)


def _overriding_command(system: System, unit: str, manifest: Manifest) -> str:
    settings = settings_of(read_overrides(system.unit_dir, unit), manifest.id)
    return dict(settings).get("ExecStart", "")


def _kept_warning(subject: str, current: Path, described: Path, unit: str) -> str:
    return (
        f"{subject} stays in {current}, although the description names {described}. "
        f"To move it, stop {unit}, run mkdir -p {described.parent} && mv -T {current} {described}, and install again"
    )


def has_files(directory: Path) -> bool:
    return directory.is_dir() and any(path.name != "lost+found" for path in directory.iterdir())


def is_owned(directory: Path, account: Account) -> bool:
    return directory.is_dir() and directory.stat().st_uid == account.user


def prepare(directory: Path, account: Account) -> None:
    """Create a directory, and give the service what root has put there, as a mount or a restore does."""
    for parent in reversed(directory.parents):
        if not parent.exists():
            parent.mkdir()
            parent.chmod(0o755)
    if (mode := directory.parent.stat().st_mode) & 0o055 != 0o055:
        directory.parent.chmod(mode | 0o055)  # The service must open it, to sync it.
    directory.mkdir(exist_ok=True)
    directory.chmod(0o700)
    os.chown(directory, account.user, account.group)
    for _, directories, names, descriptor in os.fwalk(directory.resolve()):
        for name in (*directories, *names):
            os.chown(name, account.user, account.group, dir_fd=descriptor, follow_symlinks=False)


def aside_path(directory: Path) -> Path:
    """Return an unused path for the files of ``directory``, on the same volume. For a mount point, it lies inside."""
    directory = directory.resolve()
    stem = directory / _ASIDE if directory.is_mount() else f"{directory}.{_ASIDE}"
    return next(path for number in count(1) if not os.path.lexists(path := Path(f"{stem}-{number}")))


def move_aside(directory: Path, target: Path, account: Account) -> None:
    """Move the files of ``directory`` to its ``aside_path``, and leave it empty."""
    directory = directory.resolve()
    if target.parent == directory:
        target.mkdir(mode=0o700)
        for path in list(directory.iterdir()):
            if path.name != "lost+found" and not path.name.startswith(f"{_ASIDE}-"):
                path.rename(target / path.name)
        sync_directory(target)
    else:
        directory.rename(target)
    prepare(directory, account)
    sync_directory(target.parent)
