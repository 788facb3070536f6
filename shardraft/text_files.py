"""Decodes the small files that people edit: settings, environment variables, endpoints and tunnel headers."""

from __future__ import annotations

from shardraft.errors import InvalidArgument


def decode_text(data: bytes) -> str:
    """Decode UTF-8, and drop its byte order mark. Raises ``InvalidArgument``; the caller adds the file's name."""
    try:
        if b"\0" not in data:  # UTF-16 without a byte order mark can be valid UTF-8, but has NULs.
            return data.decode("utf-8-sig")
        before = data.partition(b"\0")[0]
    except UnicodeDecodeError as error:
        before = error.object[: error.start]
    line = before.count(b"\n") + 1
    raise InvalidArgument(
        f"line {line} is not UTF-8 text: save the file as UTF-8 "
        "(in Windows PowerShell, > writes UTF-16, so use Set-Content -Encoding utf8)"
    )
