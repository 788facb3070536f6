"""Converts the keys that applications pass to bytes. Text is encoded as UTF-8."""

from __future__ import annotations

from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft_router.core.arguments import Given, iterator_of, plain

Key: TypeAlias = bytes | str

BOUND_BYTES_MAX: Final = 1024
"""A longer prefix, start or end of a range is truncated, which selects the same keys because every key is shorter.

An unlimited bound could exceed the size of a frame, and the host would then close a connection that all calls share.
"""


def encode_key(given: Given, what: str = "key") -> bytes:
    """Return a key as exact bytes. ``what`` names the argument in errors."""
    key = given if type(given) is bytes or type(given) is str else plain(given)
    if type(key) is bytes:
        return key
    if not isinstance(key, str):
        article = "an" if what[0] in "aeiou" else "a"
        raise TypeError(f"{article} {what} must be bytes or str, not {type(given).__name__}")
    try:
        return key.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"the {what} {key[:64]!r} cannot be encoded as UTF-8: pass it as bytes") from None


def encode_keys(keys: Given) -> list[bytes]:
    """Return an iterable of keys as a list of bytes, in order and without duplicates."""
    # Iterating over a single key would silently yield its characters.
    if isinstance(keys, str | bytes):
        raise TypeError(f"keys must be a collection of bytes or str, not a single {type(keys).__name__}")
    return list({key if type(key) is bytes else encode_key(key): None for key in iterator_of(keys, "keys")})


def encode_items(items: Given) -> tuple[list[bytes], list[Given]]:
    """Return the encoded keys and the values of a mapping. If a key occurs as both text and bytes, the later wins."""
    keys = list(items.keys())
    if set(map(type, keys)) != {bytes}:
        items = {encode_key(key): value for key, value in items.items()}
        keys = list(items.keys())
    return keys, list(items.values())


def encode_bound(given: Given, what: str) -> bytes:
    """Like ``encode_key``, for the prefix, start or end of a range."""
    bound = encode_key(given, what)
    return bound if len(bound) <= BOUND_BYTES_MAX else bound[:BOUND_BYTES_MAX]


def encode_range(prefix: Given, start: Given, end: Given) -> tuple[bytes, bytes | None, bytes | None]:
    """Return the bounds of a scan or a watch as bytes."""
    return (
        encode_bound(prefix, "prefix"),
        None if start is None else encode_bound(start, "start key"),
        None if end is None else encode_bound(end, "range end"),
    )
