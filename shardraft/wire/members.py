"""Helpers for the hand-written codecs of those members of ``Request`` and ``Reply`` that consist of columns."""

from __future__ import annotations

import struct
from typing import Any, Final

from shardraft.octets.functions import pack_columns, take_columns
from shardraft.octets.plain import OF_POINTERS
from shardraft.wire.schema import data_list

_TABLE: Final = struct.Struct("<2I")


def pack_member(columns: list[Any]) -> bytes:
    """Return a pointer to a struct of ``columns``, followed by that struct.

    Pointers are relative, so a message without its segment table can be the last part of an envelope.
    """
    return pack_columns(len(columns), dict(enumerate(columns)))[8:]


def take_member(frame: bytes, start: int, kinds: bytes) -> tuple[Any, ...] | None:
    """Return the columns that ``pack_member`` encoded from byte ``start`` on, or None for another layout."""
    member = frame[start:]
    return take_columns(_TABLE.pack(0, len(member) >> 3) + member, kinds)


def read_member(reader: Any, fields: tuple[str, ...], kinds: bytes) -> tuple[Any, ...]:
    columns = [getattr(reader, field) for field in fields]
    return tuple([data_list(each) if kind == OF_POINTERS else each for each, kind in zip(columns, kinds, strict=True)])
