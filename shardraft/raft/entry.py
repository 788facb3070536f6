"""Log entries and their encoding, which is the same on disk and on the wire.

An entry is encoded once, by the leader that appends it. Followers, learners and watches use the same bytes. The layout
is a fixed little-endian header of 40 bytes, followed by the payload::

    checksum u32 | format u8 | kind u8 | reserved u16 | shard u32 | payload_bytes u32
    | index u64 | term u64 | time_us u64 | payload

The checksum is a CRC-32 of all bytes after it. ``time_us`` is the log's time, by which keys and sessions expire. It
never decreases along a log, even across leader changes.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

import attrs

from shardraft.octets.functions import crc32
from shardraft.types import TERM_MAX, Index, ShardId, Term

FORMAT_VERSION: Final = 1
HEADER: Final = struct.Struct("<IBBHIIQQQ")
HEADER_BYTES: Final = HEADER.size
_CHECKSUMMED: Final = struct.Struct("<BBHIIQQQ")
_CHECKSUM: Final = struct.Struct("<I")


class EntryKind(IntEnum):
    """The type of an entry's payload.

    Values are never reused. A replica stops when it has to apply an unknown kind, and never skips the entry.
    """

    NOOP = 1
    """An empty entry. A leader appends one to record elapsed time in the log while keys have a TTL (``host.expiry``).
    It is also the default for the first entry of a term (section 8).
    """
    BATCH = 2
    """A client's batch, exactly the bytes that the client sent."""
    MEMBERSHIP = 3
    """A new configuration of the group; takes effect on append (section 6)."""
    EXPIRY = 4
    """Expires the sessions that were last used before the time in the payload (u64, microseconds of the log's time)."""
    KEY_EXPIRY = 5
    """Deletes the keys that are due at this entry's time, up to the limits in the payload (``kv.expiries``)."""
    FOUNDING = 6
    """Proposes the founding id of an upgraded cluster; only the first such entry has an effect."""
    TRANSACTION = 7
    """Steps of transactions across shards (``kv.transactions.steps``)."""
    SPLIT = 8
    """A step of a split (``kv.splits``)."""
    SESSION_LIMITS = 9
    """Sets the shard's session limits (``kv.session_limits``). From feature level 8, each term begins with one."""


class EntryError(ValueError):
    """The bytes are not a valid entry: the checksum, length, format version, shard, index or term is wrong."""


class NewerEntryFormat(EntryError):
    """The entry is intact, but a newer version wrote it."""


@attrs.frozen(slots=True, eq=False)
class Entry:
    """One log entry. All other fields are decoded from ``encoded``."""

    index: Index
    term: Term
    kind: int
    """An ``EntryKind`` value. It is a plain integer so that an unknown kind can be replicated; applying it fails."""
    time_us: int
    checksum: int
    encoded: bytes
    """The complete entry, including its header."""

    @property
    def payload(self) -> bytes:
        return self.encoded[HEADER_BYTES:]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entry) and self.encoded == other.encoded

    def __hash__(self) -> int:
        return hash(self.encoded)

    def __repr__(self) -> str:
        return f"Entry({self.index}/{self.term} kind={self.kind} {len(self.encoded)}B)"


def encode_entry(shard: ShardId, index: Index, term: Term, kind: int, time_us: int, payload: bytes = b"") -> Entry:
    """Create an entry of the given ``EntryKind``. No other function encodes entries."""
    checked = _CHECKSUMMED.pack(FORMAT_VERSION, kind, 0, shard, len(payload), index, term, time_us)
    checksum = crc32(payload, crc32(checked))
    return Entry(index, term, int(kind), time_us, checksum, _CHECKSUM.pack(checksum) + checked + payload)


def decode_entry(encoded: bytes, shard: ShardId) -> Entry:
    """Decode the header of an entry of ``shard`` and verify the checksum, without interpreting the payload.

    Raises ``EntryError`` if the entry is invalid.
    """
    if len(encoded) < HEADER_BYTES:
        raise EntryError(f"an entry of {len(encoded)} bytes is shorter than its header")
    # These annotations let mypyc compare the values as native integers instead of generic objects.
    checksum: int
    version: int
    its_shard: int
    payload_bytes: int
    index: int
    term: int
    checksum, version, kind, _, its_shard, payload_bytes, index, term, time_us = HEADER.unpack_from(encoded)
    if crc32(encoded, 0, _CHECKSUM.size) != checksum:
        raise EntryError("the checksum of an entry does not match")
    if version != FORMAT_VERSION:
        text = f"entry format {version} is newer than this program understands ({FORMAT_VERSION})"
        raise NewerEntryFormat(text) if version > FORMAT_VERSION else EntryError(text)
    if its_shard != shard or payload_bytes != len(encoded) - HEADER_BYTES:
        raise EntryError("an entry is of another shard or length than it says")
    if not 0 < index <= TERM_MAX or not 0 < term <= TERM_MAX:
        raise EntryError("an entry has an impossible index or term")
    return Entry(index, term, kind, time_us, checksum, encoded)
