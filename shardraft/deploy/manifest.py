"""The layout of a machine's directory, and its manifest.

A machine's directory is an image of ``CONFIG_DIR``. For host 1, it has:

- ``machine.json``: the manifest.
- ``host-1.env`` and ``host-1/``: the options and the certificates of the host.
- ``gateway/``: the certificate of its gateway.
- ``tokens.json``: the token file, if the cluster uses access tokens.
- ``backup.env`` and ``archiver/``: the options and the certificate of the archiver, if this machine runs it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.documents import encode_document, read_document
from shardraft.deploy.locations import check_locations
from shardraft.errors import InvalidArgument

FORMAT: Final = 1
CONFIG_DIR: Final = Path("/etc/shardraft")
"""Where a machine's directory is installed. Its environment files refer to this path."""

MANIFEST: Final = "machine.json"
GATEWAY: Final = "gateway"
TOKENS: Final = "tokens.json"
ARCHIVER: Final = "archiver"
ARCHIVER_ENVIRONMENT: Final = "backup.env"


@attrs.frozen(slots=True, kw_only=True)
class Manifest:
    """The cluster and the machine that a directory belongs to, and the services that it configures."""

    cluster: str
    cluster_id: str
    """A random value that distinguishes deployments with the same name."""
    address: str
    """The machine's DNS name or IP address, without a port."""
    port: int
    http_port: int
    id: int
    role: str
    """Either "host" or "learner"."""
    processes: int
    is_founder: bool
    """Whether the machine is one of the hosts that the cluster was created with."""
    founders: int
    """The number of those hosts."""
    services: tuple[str, ...]
    """The role, followed by "archive" if the machine runs the archiver."""
    endpoints: tuple[str, ...]
    """The endpoints of the oldest hosts, from which a command discovers the cluster."""
    revision: int
    """Increases with each change of the directory."""
    data_dir: str = ""
    """As in the description."""
    archive_dir: str = ""
    """As in the description, on the archiver's machine."""
    tokens_modified: float = 0
    """The Unix time of the last change to the token file, or 0 without one. A copy may lose the file's own time."""

    def __attrs_post_init__(self) -> None:
        check_locations(self.data_dir, self.archive_dir)
        # The role becomes part of paths and unit names.
        if self.role not in ("host", "learner"):
            raise InvalidArgument(f'"role" must be host or learner, not {self.role!r}')
        if self.services not in ((self.role,), (self.role, "archive")):
            raise InvalidArgument(f'"services" must be {self.role}, optionally followed by archive')

    @property
    def name(self) -> str:
        """The name of the directory with the certificates of the host or learner, such as "host-1"."""
        return f"{self.role}-{self.id}"

    @property
    def environment_file(self) -> str:
        return f"{self.name}.env"

    def encode(self) -> bytes:
        # Stored manifests omit these defaults, and a changed file would cause an install.
        return encode_document(self, FORMAT, [name for name in ("data_dir", "archive_dir") if not getattr(self, name)])


def read_manifest(directory: Path) -> Manifest:
    """Read the manifest of a machine's directory. Raises ``InvalidArgument`` if it is missing or invalid."""
    try:
        return read_document(directory / MANIFEST, Manifest, FORMAT)
    except (FileNotFoundError, NotADirectoryError):
        raise InvalidArgument(
            f"{directory} has no {MANIFEST}: give the directory that shardraft deploy init wrote for this machine"
        ) from None
