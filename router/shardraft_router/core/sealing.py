"""The text form of watch tokens and cursors: a byte for the kind, a body, and a checksum."""

from __future__ import annotations

import struct
from base64 import b64decode
from binascii import b2a_base64
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.octets.functions import crc32

WATCH_TOKEN: Final = b"w"
WATCH_TOKEN_WITH_RUNS: Final = b"x"
"""Routers before 0.12.0 refuse this kind. They would repeat its delivered parts, or ignore the rest of its group."""
_URL_SAFE: Final = bytes.maketrans(b"+/", b"-_")
_CHECKSUM: Final = struct.Struct("<I")


def seal(kind: bytes, body: bytes) -> str:
    """Encode ``body`` as text that is safe in URLs and shells, with a checksum to detect changed or missing
    characters.
    """
    return b2a_base64(kind + body + _CHECKSUM.pack(crc32(body))).translate(_URL_SAFE, b"=\n").decode()


def unseal(kind: bytes, text: str | bytes, what: str) -> bytes:
    """Decode the result of ``seal``. Raises ``InvalidArgument`` for invalid text; ``what`` names the expected kind."""
    body = unsealed(kind, text)
    if body is None:
        raise InvalidArgument(f"this is not {what}, or a part of it is missing")
    return body


def unsealed(kind: bytes, text: str | bytes) -> bytes | None:
    """Like ``unseal``, but returns None for invalid text."""
    try:
        bare = (text.encode() if isinstance(text, str) else text).strip()
        sealed = b64decode(bare + b"=" * (-len(bare) % 4), b"-_", validate=True)
    except ValueError:
        return None
    body = sealed[len(kind) : -_CHECKSUM.size]
    return body if sealed == kind + body + _CHECKSUM.pack(crc32(body)) else None
