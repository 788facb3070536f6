"""Converts the keys that applications pass to bytes. Text is encoded as UTF-8."""

from __future__ import annotations

from typing import TypeAlias

from shardraft.errors import InvalidArgument
from shardraft_router.core.limits import Given

Key: TypeAlias = bytes | str


def encode_key(key: Given, what: str = "key") -> bytes:
    """Return ``key`` as bytes. ``what`` names the argument in errors."""
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str):
        raise TypeError(f"a {what} must be bytes or str, not {type(key).__name__}")
    try:
        return key.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"the {what} {key[:64]!r} cannot be encoded as UTF-8: pass it as bytes") from None


def encode_keys(keys: Given) -> list[bytes]:
    """Return an iterable of keys as a list of bytes, in order and without duplicates."""
    # Iterating over a single key would silently yield its characters.
    if isinstance(keys, str | bytes):
        raise TypeError(f"keys must be a collection of bytes or str, not a single {type(keys).__name__}")
    return list({key if isinstance(key, bytes) else encode_key(key): None for key in keys})


def encode_items(items: Given) -> tuple[list[bytes], list[Given]]:
    """Return the encoded keys and the values of a mapping. If a key occurs as both text and bytes, the later wins."""
    keys = list(items.keys())
    if set(map(type, keys)) != {bytes}:
        items = {encode_key(key): value for key, value in items.items()}
        keys = list(items.keys())
    return keys, list(items.values())


def encode_range(prefix: Given, start: Given, end: Given) -> tuple[bytes, bytes | None, bytes | None]:
    """Return the bounds of a scan or a watch as bytes."""
    return (
        encode_key(prefix, "prefix"),
        None if start is None else encode_key(start, "start key"),
        None if end is None else encode_key(end, "range end"),
    )
