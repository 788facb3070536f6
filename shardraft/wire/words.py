"""A fast reader and writer for Cap'n Proto structs whose fields are all ``Data`` or ``List(Data)``.

Batches and frames between hosts are such structs, with one pointer per column. The Cap'n Proto library looks up each
field by name and creates three objects per message, which would take a quarter of a host's main thread
(docs/internals/architecture.md, "The wire").

``QuickWriter`` produces the same bytes as the library, and tests compare them. ``QuickReader`` handles single-segment
messages, with the fields in any order, and ignores fields from a newer schema. For any other message it raises
``OtherLayout``, and the caller falls back to ``LibraryReader``.

Sizes are in words of 8 bytes. A pointer has two 32-bit halves: the first has the pointer's kind and the offset to its
target in words, and the second describes the target (https://capnproto.org/encoding.html).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import attrs

from shardraft.octets.functions import pack_columns, take_columns
from shardraft.octets.plain import IN_BYTES, ITEMS_MAX, OF_OTHERS, OF_POINTERS
from shardraft.wire.schema import data_list

CONTINUES: Final = 1 << 32
"""The bit of ``Request.continues`` in the word that also holds the union tag."""
WANTS_SUMMARY: Final = 1 << 34
"""The bit of ``Request.wantsSummary`` in that word."""
WANTS_BARE_KEYS: Final = 1 << 35
"""The bit of ``Request.wantsBareKeys`` in that word."""
WANTS_NEEDS: Final = 1 << 36
"""The bit of ``Request.wantsNeeds`` in that word."""
IS_CHECKED_LATER: Final = 1 << 37
"""The bit of ``Request.isCheckedLater`` in that word."""
WANTS_DELETED_INDEX: Final = 1 << 38
"""The bit of ``Request.wantsDeletedIndex`` in that word."""
PADDING: Final = tuple(bytes(count) for count in range(8))
"""``PADDING[n]`` is n zero bytes, for padding to a word boundary."""


class OtherLayout(Exception):
    """The fast reader cannot decode the message. It may still be valid, so the Cap'n Proto library must decide."""


@attrs.frozen(slots=True)
class Layout:
    """The layout of a struct's pointer section."""

    kinds: bytes
    """One byte per pointer, with the type of its target: ``IN_BYTES``, ``OF_POINTERS`` or ``OF_OTHERS``."""
    pointer_indexes: dict[str, int]
    """The index of each field's pointer, by field name."""


def layout_of(schema: Any) -> Layout:
    """Return the layout of a struct, which must consist of pointers only."""
    fields = schema.schema.fields
    node = schema.schema.node.struct
    assert node.dataWordCount == 0, "a struct that is written word by word must have only pointer fields"
    kinds = bytearray([OF_OTHERS]) * node.pointerCount
    pointer_indexes = {}
    for name in sorted(fields):
        slot = fields[name].proto.slot
        pointer_indexes[name] = slot.offset
        kinds[slot.offset] = _kind_of(slot.type)
    assert len({*pointer_indexes.values()}) == len(pointer_indexes), "fields of a union share a pointer"
    return Layout(bytes(kinds), pointer_indexes)


def _kind_of(declared: Any) -> int:
    if declared.which() == "data":
        return IN_BYTES
    is_of_data = declared.which() == "list" and declared.list.elementType.which() == "data"
    return OF_POINTERS if is_of_data else OF_OTHERS


class QuickWriter:
    """Builds one framed, single-segment message. Columns are laid out in the order in which they were set."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._columns: dict[int, Any] = {}

    def put_data(self, name: str, column: bytes) -> None:
        """Set a ``Data`` field. Each field may be set only once."""
        self._columns[self._layout.pointer_indexes[name]] = column

    def put_items(self, name: str, column: Sequence[Any]) -> None:
        """Set a ``List(Data)`` field from a list or tuple. Each field may be set only once."""
        self._columns[self._layout.pointer_indexes[name]] = column

    def framed(self) -> bytes:
        """Return the encoded message, including its segment table."""
        return pack_columns(len(self._layout.kinds), self._columns)


class LibraryWriter:
    """A writer with the interface of ``QuickWriter`` that uses the library, for frames that also contain structs."""

    def __init__(self, builder: Any) -> None:
        self._builder = builder

    def put_data(self, name: str, column: bytes) -> None:
        setattr(self._builder, name, column)

    def put_items(self, name: str, column: Sequence[Any]) -> None:
        setattr(self._builder, name, column)

    def structs(self, name: str, count: int) -> Any:
        """Initialize the field ``name`` as a list of ``count`` structs, and return their builders."""
        return self._builder.init(name, count)

    def framed(self) -> bytes:
        framed: bytes = self._builder.to_bytes()
        return framed


class QuickReader:
    """Reads the fields of one framed message. Raises ``OtherLayout`` if the message requires the library.

    The total size of the fields must not exceed the size of the message, so that many pointers to the same data cannot
    expand a small message. The items of a list must be contiguous.
    """

    def __init__(self, layout: Layout, message: bytes, start: int = 0) -> None:
        """Parse the message that begins at byte ``start`` of ``message``."""
        columns = take_columns(message, layout.kinds, start)
        if columns is None:
            raise OtherLayout
        self._pointer_indexes = layout.pointer_indexes
        self._columns = columns

    def data(self, name: str) -> bytes:
        """Return a ``Data`` field; empty if it is not set."""
        column: bytes = self._columns[self._pointer_indexes[name]]
        return column

    def items(self, name: str, items_max: int = ITEMS_MAX) -> list[bytes]:
        """Return the items of a ``List(Data)`` field; empty if it is not set."""
        items: list[bytes] = self._columns[self._pointer_indexes[name]]
        if len(items) > items_max:
            raise OtherLayout
        return items

    def structs(self, name: str) -> Any:
        """Raise ``OtherLayout``, because only the library can read a list of structs."""
        raise OtherLayout


class LibraryReader:
    """A reader with the interface of ``QuickReader`` that uses the library. Raises one of ``schema.MALFORMED``."""

    def __init__(self, reader: Any) -> None:
        self._reader = reader

    def data(self, name: str) -> bytes:
        column: bytes = getattr(self._reader, name)
        return column

    def items(self, name: str, items_max: int = ITEMS_MAX) -> list[bytes]:
        return data_list(getattr(self._reader, name), items_max)

    def structs(self, name: str) -> Any:
        """Return the readers of the structs in the list field ``name``."""
        return getattr(self._reader, name)
