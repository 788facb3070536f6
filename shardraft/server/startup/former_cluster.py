"""Keeps an emptied only founder from serving a new cluster beside its former one (docs/protocol/identity.md).

``IdentityGuard.is_called_by_former_cluster`` decides. The host then exits, and a file keeps it from starting again:
otherwise each restart would serve the wrong data until the next call, or for as long as the former hosts are down.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.platform.durable import replace_file

MARKER_NAME: Final = "former-cluster"
"""The file in the data directory. It contains the address of the host that has called."""


def mark_stopped(data_dir: Path, caller: str) -> StorageError:
    """Record the address of a host of the former cluster. Returns the error with which to exit."""
    path = data_dir / MARKER_NAME
    try:
        replace_file(path, caller.encode())
    except OSError as error:
        return StorageError(f"{path} cannot be written ({error.strerror}), and {_error(data_dir, caller)}")
    return _error(data_dir, caller)


def check_not_stopped(data_dir: Path) -> None:
    """Raise ``StorageError`` if ``mark_stopped`` has marked the directory."""
    try:
        caller = (data_dir / MARKER_NAME).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return  # If the directory is unreadable, opening it reports that.
    raise _error(data_dir, caller)


def _error(data_dir: Path, caller: str) -> StorageError:
    return StorageError(
        f"this host founded its cluster alone, on an empty directory, and has stopped because the host at {caller} "
        f"expects it to be a member of a former cluster. No data was changed. To keep the former cluster, start this "
        f"host on its former directory, or on an empty one with its --id, --rejoin-if-empty, and --join {caller} "
        f"instead of --peer. To keep the new cluster, stop all hosts of the former one, delete {data_dir}/{MARKER_NAME}"
        ", and start this host again. For the data of both, or an unrelated caller, "
        "see docs/deploy/deployment.md#the-only-founder-has-lost-its-volume"
    )
