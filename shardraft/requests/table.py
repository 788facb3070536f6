"""The request table: the rows that the modules of this package declare next to their classes."""

from __future__ import annotations

from typing import Final

from shardraft.requests import admin, archive, clients, data, locks, placement, recovery, reservations, scans, splits
from shardraft.requests.kinds import RequestKind
from shardraft.requests.standing import PollProgress

_ROWS: Final = [
    *data.KINDS, *scans.KINDS, *locks.KINDS, *reservations.KINDS, *admin.KINDS, *placement.KINDS, *recovery.KINDS,
    *splits.KINDS, *clients.KINDS, *archive.KINDS,
]  # fmt: skip

REQUEST_KINDS: Final[dict[type, RequestKind]] = {kind.request: kind for kind in _ROWS}
REPLY_NAMES: Final[dict[type, str]] = {
    **{kind.reply: kind.name for kind in reversed(_ROWS)},
    admin.SameMapReply: "sameMap",
    PollProgress: "progress",
}
"""The member of the ``Reply`` union for each reply class. The first row that uses a class names it."""


def kind_of(request: object) -> RequestKind:
    """Return the row of the request table for ``request``. Raises ``TypeError`` if its class is not declared."""
    kind = REQUEST_KINDS.get(type(request))
    if kind is None:
        raise TypeError(f"{type(request).__name__} is not a declared request: add a RequestKind for it")
    return kind
