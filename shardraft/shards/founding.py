"""Founding ids, and the identity that hosts present to each other (docs/protocol/identity.md, "Cluster identity").

The first byte of a founding id gives its origin (``FRESH``, ``UPGRADED`` or ``RESTORED``), and the rest is random. An
incomplete id is a prefix of every id that it may become. It is empty while nothing is known, and ``UPGRADED`` alone in
a cluster that predates founding ids and has not committed one yet.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.types import HostId

FOUNDING_ID_BYTES: Final = 16
FRESH: Final = b"\x01"
UPGRADED: Final = b"\x02"
RESTORED: Final = b"\x03"

FOUNDING_VOTERS: Final = (3, 5)
"""The values of ``--voters``. The first is the default."""
FOUNDERS_MAX: Final = 256
"""The most founding hosts whose data directory ids a hello lists.

The directory of any further founding host is known only to the hosts that have connected to it.
"""


def is_complete(founding_id: bytes) -> bool:
    return len(founding_id) == FOUNDING_ID_BYTES


def may_match(one: bytes, other: bytes) -> bool:
    """Returns whether two founding ids, which may be incomplete, can belong to the same cluster."""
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
    """The identity of a host's data directory."""

    id: int = 0
    generation: int = 0
    """0 for a host's first directory, and higher for one that replaced an emptied directory when the host rejoined.

    The host's incarnation numbers continue from this value.
    """


@attrs.frozen(slots=True, kw_only=True)
class PeerIdentity:
    """The identity that a host or learner presents in its hello."""

    founding_id: bytes = b""
    directory: Directory = attrs.field(factory=Directory)
    vote: Vote = attrs.field(factory=Vote)
    founders: tuple[tuple[HostId, int], ...] = ()
    """The id of the first data directory of each founding host."""
    met_incarnation: int = 0
    """The last incarnation of the recipient that the sender has seen."""
    met_directory: Directory = attrs.field(factory=Directory)
    """The recipient's data directory, as the sender remembers it."""
    is_connected: bool = False
    """Whether a process with the recipient's host id is currently connected to the sender."""
    is_unwelcome: bool = False
    """Whether the sender would reject the recipient as a voter host."""
