"""The codec of the directory of learners (``MapReply.directory`` in ``schema/client.capnp`` describes its layout).

Every new router receives a directory. So it is one byte string, which costs much less than a list of structs.
"""

from __future__ import annotations

import struct
from typing import Final

from shardraft.shards.directory import Directory, DirectoryEntry

_ENTRY: Final = struct.Struct("<IHHH")
_SAMPLE_BIT: Final = 1
_OUTDATED_BIT: Final = 2


def encode_directory(directory: Directory | None) -> bytes:
    if directory is None:
        return b""
    pieces = [bytes([_SAMPLE_BIT * directory.is_sample | _OUTDATED_BIT * directory.is_outdated])]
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
    return Directory(tuple(entries), bool(data[0] & _SAMPLE_BIT), bool(data[0] & _OUTDATED_BIT))
