"""Remembers that a restored host has started, so that ``restore`` refuses to create it again from the same ticket.

The second copy would have the same cluster id and first revision. It would lack acknowledged writes and repeat fencing
numbers, and no client could notice. The record is an empty file beside the data directory, which a restore replaces.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.errors import InvalidArgument, StorageError
from shardraft.platform.durable import replace_file
from shardraft.storage.directory import USED_TICKET_PREFIX, DataDirectory
from shardraft.storage.identity import read_identity_file
from shardraft.types import HostId

_RESTORED_INCARNATION: Final = 1
"""The incarnation of a restored host that has not started, because the restore has opened its store once."""


def record_used_ticket(data_dir: Path) -> None:
    """Write the record, if this is the first start after a restore. Call this before the store is opened."""
    paths = DataDirectory(data_dir)
    # The parent directory may be read-only. If the data directory is unusable, opening it reports the cause.
    with suppress(OSError, StorageError):
        identity = read_identity_file(paths.identity) if paths.restored.exists() else None
        if identity is not None and identity.incarnation == _RESTORED_INCARNATION:
            replace_file(_record_path(data_dir, identity.cluster_id, identity.host), b"")


def check_ticket_unused(data_dir: Path, cluster_id: bytes, host: HostId) -> None:
    """Raise ``InvalidArgument`` if ``host`` has started from the ticket with ``cluster_id``, at or beside ``data_dir``.

    Under the systemd units, a host can write only inside its data directory, and so leaves no record. But the manual's
    steps move that directory aside, where its identity shows that it has started.
    """
    record = _record_path(data_dir, cluster_id, host)
    neighbors: list[Path] = []
    with suppress(OSError):
        neighbors = sorted(record.parent.iterdir())
    started = (each for each in neighbors if _has_started(each, cluster_id, host))
    if evidence := record if os.path.exists(record) else next(started, None):
        raise InvalidArgument(
            f"host {host} has already started from this ticket (see {evidence}), and a second restore with it would "
            "lose writes and repeat fencing numbers. To start over, restore all hosts again: the first without "
            "--ticket, and the others with the new ticket. If only this host has lost its data, let it rejoin instead "
            "(docs/troubleshooting/disks.md#a-dead-disk)"
        )


def _record_path(data_dir: Path, cluster_id: bytes, host: HostId) -> Path:
    # Symbolic links stay unresolved, because the next restore may replace a link or give it another target.
    return Path(os.path.abspath(data_dir)).parent / f"{USED_TICKET_PREFIX}{host}-{cluster_id.hex()}"


def _has_started(directory: Path, cluster_id: bytes, host: HostId) -> bool:
    paths = DataDirectory(directory)
    try:
        identity = read_identity_file(paths.identity) if paths.restored.is_file() else None
    except (OSError, StorageError):
        return False
    if identity is None or (identity.cluster_id, identity.host) != (cluster_id, host):
        return False
    return identity.incarnation > _RESTORED_INCARNATION
