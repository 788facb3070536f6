"""Founding ids, and what hosts tell each other about their identity (docs/protocol.md, "Cluster identity").

A founding id is one byte that says how the cluster got it, followed by random bytes. An incomplete id is a prefix of
every id that it may become: empty while nothing is known, and ``UPGRADED`` alone in a cluster that predates founding
ids and has not committed its own yet.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.types import HostId

FOUNDING_ID_BYTES: Final = 16
FRESH: Final = b"\x01"
UPGRADED: Final = b"\x02"
RESTORED: Final = b"\x03"

FOUNDERS_MAX: Final = 256
"""A hello has space for this many founders' directories. Further ones are known only to the hosts that met them."""


def is_complete(founding_id: bytes) -> bool:
    return len(founding_id) == FOUNDING_ID_BYTES


def may_match(one: bytes, other: bytes) -> bool:
    """Whether two founding ids, which may be incomplete, can belong to the same cluster."""
    return one.startswith(other) or other.startswith(one)


def describe_founding(founding_id: bytes) -> str:
    return f"founding id {founding_id.hex()}" if is_complete(founding_id) else "data from before founding ids"


@attrs.frozen(slots=True)
class Vote:
    """One host's state in the single-decree Paxos that chooses a founding id. All zero if it takes no part."""

    promised: int = 0
    accepted: int = 0
    proposal: bytes = b""


@attrs.frozen(slots=True)
class Directory:
    """A data directory. ``generation`` is 0 unless it replaced an emptied one; its starts are counted from there."""

    id: int = 0
    generation: int = 0


@attrs.frozen(slots=True, kw_only=True)
class PeerIdentity:
    """The identity that a host or learner presents to another one. Programs before 0.2.0 present none.

    ``founders`` lists the first directory of each founding host. The remaining fields describe the recipient: the
    start and directory in which the sender last met it, whether a process with its id is connected right now, and
    whether the sender would accept it as a voter host.
    """

    founding_id: bytes = b""
    directory: Directory = attrs.field(factory=Directory)
    vote: Vote = attrs.field(factory=Vote)
    founders: tuple[tuple[HostId, int], ...] = ()
    met_incarnation: int = 0
    met_directory: Directory = attrs.field(factory=Directory)
    is_connected: bool = False
    is_unwelcome: bool = False
