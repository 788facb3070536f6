"""Adds up the keys and bytes of each child of a prefix, for ``shardraft du``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import sqlite3


def usage_by_child(
    database: sqlite3.Connection, sizes: Iterable[tuple[bytes, int]], prefix: bytes, separator: bytes
) -> Iterator[tuple[bytes, int, int]]:
    """Read all (key, bytes) in ``sizes``, and return each child with its keys and bytes, largest first.

    The sums are kept in a scratch ``database``, because each key may be a child of its own.
    """

    def child_of(key: bytes) -> bytes:
        position = key.find(separator, len(prefix))
        return key if position < 0 else key[: position + len(separator)]

    database.execute("CREATE TABLE children (child PRIMARY KEY, keys, size) WITHOUT ROWID")
    database.executemany(
        "INSERT INTO children VALUES (?, 1, ?) "
        "ON CONFLICT (child) DO UPDATE SET keys = keys + 1, size = size + excluded.size",
        ((child_of(key), size) for key, size in sizes),
    )
    return database.execute("SELECT child, keys, size FROM children ORDER BY size DESC, child")
