"""Keeps an emptied only founder from serving a new cluster beside its former one (docs/protocol/identity.md).

``IdentityGuard.is_called_by_former_cluster`` decides. The host then exits, and a file keeps it from starting again:
otherwise each restart would serve the wrong data until the next call, or for as long as the former hosts are down.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.platform.durable import replace_file
from shardraft.types import HostId
from shardraft.wire.hello import Hello

MARKER_NAME: Final = "former-cluster"


def mark_stopped(data_dir: Path, host: HostId, hello: Hello) -> StorageError:
    """Record that the sender of ``hello`` belongs to the former cluster. Returns the error with which to exit."""
    reason = (
        f"host {host} founded a new cluster on an empty data directory, but host {hello.host} of its former cluster "
        "still runs, so it serves no longer. No data was changed. To keep the former cluster, start this host on its "
        f"former directory, or on an empty one with --rejoin-if-empty and --join {hello.endpoint} instead of --peer. "
        f"To keep the new cluster, stop all hosts of the former one, delete the file {MARKER_NAME} in the data "
        "directory, and start this host again. To keep the data of both, see docs/reference/founding.md"
    )
    try:
        replace_file(data_dir / MARKER_NAME, reason.encode())
    except OSError as error:
        return StorageError(f"{reason} ({data_dir / MARKER_NAME} cannot be written: {error.strerror})")
    return StorageError(reason)


def check_not_stopped(data_dir: Path) -> None:
    """Raise ``StorageError``, with the recorded advice, if ``mark_stopped`` has marked the directory."""
    try:
        reason = (data_dir / MARKER_NAME).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return  # If the directory is unreadable, opening it reports that.
    raise StorageError(f"{data_dir}: {reason}")
