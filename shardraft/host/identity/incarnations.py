"""Remembers the latest start of each peer, to detect a wiped disk or an old copy of a disk.

A host that lost its disk has forgotten its votes, so under its old id it could vote twice in one term
(docs/protocol/identity.md, "Host identity"). Each start from a disk has a higher incarnation than the previous start,
and a new nonce. A host rejects a peer that presents a lower incarnation than before, or the same incarnation with
another nonce.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import attrs

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.types import TERM_MAX, HostId


@attrs.frozen(slots=True)
class Start:
    """Identifies one start of a host from its data directory."""

    incarnation: int
    boot_nonce: int


FENCED: Final = Start(TERM_MAX, 0)
"""The start that is stored for a fenced host. It is later than any real start."""


class KnownIncarnations:
    """The latest known start of each peer. The driver must persist these, so that they survive a restart."""

    def __init__(self, starts: Mapping[HostId, Start]) -> None:
        self._starts = dict(starts)

    def check_start(self, host: HostId, start: Start) -> bool:
        """Check and record the start that ``host`` presents.

        Returns whether the start is new. The caller must then persist it before it admits the host. Raises
        ``ProtocolError`` (STALE_DISK) if the host is fenced, or runs from a wiped or outdated disk.
        """
        self.check_not_fenced(host)
        known = self._starts.get(host)
        if known == start:
            return False
        if known is not None and start.incarnation <= known.incarnation:
            raise ProtocolError(
                ErrorCode.STALE_DISK,
                f"host {host} shows start {start.incarnation} of its disk and was met in start {known.incarnation}: "
                "the disk was wiped or is an old copy, and votes it gave may be forgotten; bring back its newest data "
                "directory, or put a host under a new id in its place (copies of directories are not backups: see "
                "shardraft backup and shardraft restore, and shardraft recover for a majority that is lost)",
            )
        self._starts[host] = start
        return True

    def fence(self, host: HostId) -> None:
        """Permanently reject ``host``, so that its votes and acknowledgements never count again."""
        self._starts[host] = FENCED

    def is_fenced(self, host: HostId) -> bool:
        return self._starts.get(host) == FENCED

    def check_not_fenced(self, host: HostId) -> None:
        """Raises ``ProtocolError`` (STALE_DISK) if ``host`` is fenced."""
        if self.is_fenced(host):
            raise ProtocolError(
                ErrorCode.STALE_DISK,
                f"host {host} was given up as lost by shardraft recover, and the cluster has gone on without it: "
                "start a host under a new id, on an empty directory, with --join",
            )

    def incarnation_of(self, host: HostId) -> int:
        """Return the highest known incarnation of ``host``, or 0 if it has never been seen."""
        known = self._starts.get(host)
        return 0 if known is None else known.incarnation

    def sorted_starts(self) -> list[tuple[HostId, Start]]:
        """Return all known starts, sorted by host id, for the driver to persist."""
        return sorted(self._starts.items(), key=lambda item: item[0])
