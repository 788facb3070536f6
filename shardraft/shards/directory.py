"""The *directory*: the list of learners from which routers choose (docs/protocol/tree.md, "The directory")."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.types import HostId

DIRECTORY_ENTRIES_MAX: Final = 128
"""The most entries in the directory that learners and routers receive. Each part of a learner has its own entry."""
ENDPOINT_CHARS_MAX: Final = 300
"""The longest address in the directory. It fits any host name, but an address may also have spaces or leading zeros."""


@attrs.frozen(slots=True)
class DirectoryEntry:
    host: HostId
    endpoint: str
    tier: int
    parts: int = 0
    """The number of parts of the learner; 0 if it is undivided."""


@attrs.frozen(slots=True)
class Directory:
    entries: tuple[DirectoryEntry, ...]
    """Sorted by host id, so that equal directories of different hosts have the same digest."""
    is_sample: bool = False
    """Whether the entries are a random sample, because the tree has more than ``DIRECTORY_ENTRIES_MAX``."""
    is_outdated: bool = False
    """Whether the sender gets no updates, because it is cut off from most voter hosts."""


def outdated(directory: Directory | None) -> Directory | None:
    return directory if directory is None or directory.is_outdated else attrs.evolve(directory, is_outdated=True)


@attrs.frozen(slots=True)
class DirectoryUpdate:
    """Tells a voter host all learners below the sending host, or acknowledges such an update."""

    version: int
    """Increases with each change of the sender's learners. An acknowledgement repeats the version that it confirms."""
    directory: Directory | None
    """None in an acknowledgement."""
