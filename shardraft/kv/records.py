"""Records: the encoding of a key's value in the write buffer, in the store and in snapshots.

A record is encoded once, when its operation is applied. Flushes and snapshots copy the bytes unchanged. The layout is
little-endian::

    checksum u32 | revision u64 | value

If the key expires, the highest bit of the revision field is set; no real revision reaches it. The value is then
preceded by 8 bytes with the expiry time, in milliseconds of the log's time.

The checksum is a CRC-32 of the routing key and the rest of the record. So it detects both a corrupted byte and a record
that is found under the wrong key. ``octets.put_records`` encodes the same format for a whole batch of puts.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, TypeAlias

from shardraft.errors import StorageError
from shardraft.kv.commands import TTL_BYTES, Expiring, Stored
from shardraft.octets.functions import crc32, is_intact, open_record
from shardraft.octets.plain import RECORD_HEADER_BYTES
from shardraft.types import Revision

Record: TypeAlias = bytes

_HEADER: Final = struct.Struct("<IQ")
_REVISION: Final = struct.Struct("<Q")
_EXPIRY: Final = struct.Struct("<Q")
_EXPIRES: Final = 1 << 63
HEADER_BYTES: Final = RECORD_HEADER_BYTES
assert _HEADER.size == HEADER_BYTES


def encode_record(key: bytes, stored: Stored) -> Record:
    """Return the record of ``stored`` under the routing key ``key``."""
    revision, value = stored.revision, stored.value
    if isinstance(stored, Expiring):
        revision, value = revision | _EXPIRES, _EXPIRY.pack(stored.expires_ms) + value
    checksum = crc32(value, crc32(_REVISION.pack(revision), crc32(key)))
    return _HEADER.pack(checksum, revision) + value


def expiring_columns(values: Sequence[bytes], first_revision: Revision, expires_ms: int) -> tuple[list[bytes], int]:
    """Return the values and the first number from which ``octets.put_records`` encodes records that expire.

    Each of ``values`` begins with a TTL, which ``expires_ms`` replaces.
    """
    expiry: bytes = _EXPIRY.pack(expires_ms)
    return [expiry + value[TTL_BYTES:] for value in values], first_revision | _EXPIRES


def row_bytes(key: bytes, stored: Stored) -> int:
    """Return the size of ``key`` and its record, which is what a shard's size counts."""
    return len(key) + HEADER_BYTES + len(stored.value) + (_EXPIRY.size if isinstance(stored, Expiring) else 0)


def revision_in(record: Record) -> Revision:
    """Return the revision in a record that this process has encoded or verified."""
    revision: Revision = _HEADER.unpack_from(record)[1]
    return revision if revision < _EXPIRES else revision - _EXPIRES


def expiry_in(record: Record) -> int:
    """Return the expiry time in a trusted record, in milliseconds of the log's time; 0 if the key never expires."""
    if _HEADER.unpack_from(record)[1] < _EXPIRES:
        return 0
    expires_ms: int = _EXPIRY.unpack_from(record, HEADER_BYTES)[0]
    return expires_ms


def stored_in(record: Record) -> Stored:
    """Decode a record without verifying its checksum. Use ``decode_record`` for an unverified record from disk."""
    revision: int = _HEADER.unpack_from(record)[1]
    value = record[HEADER_BYTES:]
    return Stored(revision, value) if revision < _EXPIRES else _expiring(revision, value)


def decode_record(key: bytes, record: bytes) -> Stored:
    """Verify and decode the record of a routing key. Raises ``StorageError`` if the record or key is corrupt."""
    opened = open_record(key, record)
    if opened is None:
        raise _damaged(key)
    revision, value = opened
    if revision < _EXPIRES:
        return Stored(revision, value)
    if len(value) < _EXPIRY.size:
        raise _damaged(key)
    return _expiring(revision, value)


def _expiring(revision: Revision, value: bytes) -> Expiring:
    return Expiring(revision - _EXPIRES, value[_EXPIRY.size :], _EXPIRY.unpack_from(value)[0])


def check_record(key: bytes, record: bytes) -> None:
    """Verify a record that is passed on without decoding. Raises ``StorageError`` if its checksum does not match."""
    if not is_intact(key, record):
        raise _damaged(key)


def _damaged(key: bytes) -> StorageError:
    return StorageError(
        f"the stored value of key {key[:64]!r} is damaged (its checksum does not match): the disk changed it; "
        "replace this host under a new id and check the disk"
    )
