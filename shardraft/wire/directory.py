"""The codec of the directory of learners (``MapReply.directory`` in ``schema/client.capnp`` describes its layout).

Every new router receives a directory. So it is one byte string, which costs much less than a list of structs.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final

from shardraft.shards.directory import Directory, DirectoryEntry, DirectoryUpdate
from shardraft.wire.columns import Payloads, RecordKind

_ENTRY: Final = struct.Struct("<IHHH")
_VERSION: Final = struct.Struct("<Q")
_SAMPLE_BIT: Final = 1


def encode_directory(directory: Directory | None) -> bytes:
    if directory is None:
        return b""
    pieces = [bytes([_SAMPLE_BIT if directory.is_sample else 0])]
    for entry in directory.entries:
        endpoint = entry.endpoint.encode()
        pieces += [_ENTRY.pack(entry.host, entry.tier, entry.parts, len(endpoint)), endpoint]
    return b"".join(pieces)


def decode_directory(data: bytes) -> Directory | None:
    """Raises one of ``schema.MALFORMED``."""
    if not data:
        return None
    entries, at = [], 1
    while at < len(data):
        host, tier, parts, length = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size + length
        if at > len(data):
            raise ValueError("the last entry of the directory is incomplete")
        entries.append(DirectoryEntry(host, data[at - length : at].decode(), tier, parts))
    return Directory(tuple(entries), bool(data[0] & _SAMPLE_BIT))


def _pack_update(update: DirectoryUpdate) -> bytes:
    return _VERSION.pack(update.version)


def _directory_of(update: DirectoryUpdate) -> Sequence[bytes]:
    return (encode_directory(update.directory),)


def _unpack_updates(rows: list[tuple[Any, ...]], directories: list[bytes]) -> Sequence[DirectoryUpdate]:
    return [DirectoryUpdate(row[0], decode_directory(data)) for row, data in zip(rows, directories, strict=True)]


DIRECTORY_UPDATES: Final = RecordKind(
    33, "directoryUpdates", _VERSION, _pack_update, _unpack_updates, Payloads("directories", _directory_of)
)
