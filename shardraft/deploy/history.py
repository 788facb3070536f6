"""The history of a machine's directory, by which ``deploy install`` recognizes a second copy of the deployment."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.documents import encode_document, read_document
from shardraft.deploy.manifest import GATEWAY

FORMAT: Final = 1
HISTORY: Final = Path(GATEWAY, "history.json")
"""It is among the gateway's credentials, where a changed file does not restart the service."""


@attrs.frozen(slots=True, kw_only=True)
class History:
    changes: tuple[str, ...] = ()
    """A digest for each change of the directory, oldest first. Each digest covers the history before it."""
    revoked_tokens: tuple[str, ...] = ()
    """The hashes of the access tokens that have left the deployment's token file."""

    def descends_from(self, other: History) -> bool:
        return not other.changes or other.changes[-1] in self.changes

    def encode(self) -> bytes:
        return encode_document(self, FORMAT)


def read_history(path: Path) -> History:
    """Read a history, which is empty if the directory has none. Raises ``InvalidArgument``."""
    try:
        return read_document(path, History, FORMAT)
    except FileNotFoundError:
        return History()
