"""What earlier runs of ``deploy install`` did. The record is stored outside the data disk, so it outlives that disk."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.documents import encode_document, read_document
from shardraft.deploy.files import write_file
from shardraft.deploy.manifest import Manifest
from shardraft.errors import Conflict, PermissionDenied
from shardraft.server.startup.permits import FOUND, JOIN, REJOIN

RECORD: Final = "installed.json"
FORMAT: Final = 1


@attrs.frozen(slots=True, kw_only=True)
class InstallRecord:
    cluster: str
    cluster_id: str
    name: str
    """The host or learner, as in ``Manifest.name``."""
    revision: int = 0
    may_found: bool = True
    """False once the machine has had a permit to found, or has belonged to the cluster."""
    may_join: bool = True
    """False once the machine has had any permit or data. From then on, an empty disk means that data was lost."""
    started: str = ""
    """A digest of the settings with which the host or learner was last started."""
    archiver_started: str = ""
    """The same for the archiver."""
    is_away: bool = False
    """Whether an installation may have left the machine in maintenance mode."""

    def write(self, config_dir: Path) -> None:
        write_file(config_dir / RECORD, encode_document(self, FORMAT))

    def choose_permit(self, *, found: bool, rejoin: bool) -> str:
        """Return the permit for a machine without data, or "" if it gets none."""
        if rejoin:
            return REJOIN
        if found and self.may_found:
            return FOUND
        return JOIN if self.may_join else ""


def read_install_record(config_dir: Path, manifest: Manifest, *, allow_older: bool) -> InstallRecord | None:
    """Return the machine's record, if it has one. Raises ``Conflict`` unless ``manifest`` may be installed over it."""
    try:
        record = read_document(config_dir / RECORD, InstallRecord, FORMAT)
    except FileNotFoundError:
        return None
    except PermissionError:
        raise PermissionDenied(f"only root may read {config_dir}: run the command with sudo") from None
    start_over = f"To reuse this machine, disable its services, and move {config_dir} and its data away"
    if record.cluster_id != manifest.cluster_id:
        raise Conflict(
            f"this machine belongs to the cluster {record.cluster} ({record.cluster_id}), and the directory to "
            f"{manifest.cluster} ({manifest.cluster_id}): give the directory of its own cluster. {start_over}"
        )
    if record.name != manifest.name:
        raise Conflict(
            f"this machine is {record.name}, and the directory is that of {manifest.name} at {manifest.address}: "
            f"give its own directory. {start_over}"
        )
    if record.revision > manifest.revision and not allow_older:
        raise Conflict(
            f"revision {record.revision} is installed, and the directory has the older revision {manifest.revision}: "
            "copy the current directory to this machine, or add --force to go back"
        )
    return record
