"""The functions of this room in Python: what each of them means.

Sizes are in words of 8 bytes, as Cap'n Proto counts. A pointer is two 32-bit halves: how many words lie between it and
its target, and its kind; then what the target is.
"""

from __future__ import annotations

import binascii
import heapq
import struct
import zlib
from array import array
from collections.abc import Iterator, Sequence
from operator import add, itemgetter
from typing import Any, Final

IN_BYTES: Final = 2
OF_POINTERS: Final = 6
"""What the items of a list are: of bytes (``Data``), or of pointers to bytes (``List(Data)``)."""
OF_OTHERS: Final = 0
"""A field that is neither."""
ITEMS_MAX: Final = 65_535
"""Items of one list or column of operations: numbers of operations are 16 bits wide where they are stored."""
RECORD_HEADER_BYTES: Final = 12
"""What stands before the value of a record: its checksum u32 and its number u64."""
DIGEST_OF_A_ROW: Final = 1 << 64
"""What a row adds to a digest beside its checksum: so one number holds both count and sum."""
_TABLE: Final = struct.Struct("<2I 2I")
"""Segment table; root pointer."""
_POINTER: Final = struct.Struct("<iI")
_LIST: Final = 1
_BYTES_POINTER: Final = IN_BYTES << 32 | _LIST
_SIZE_BITS: Final = 35
"""A pointer to bytes as one number: their size lies above the kind of the list, which lies above the offset."""
_BELOW_SIZE: Final = (1 << _SIZE_BITS) - 1
_PADDING: Final = tuple(bytes(count) for count in range(8))
_RECORD: Final = struct.Struct("<IQ")
_CHECKSUM_BYTES: Final = 4
_NUMBER: Final = struct.Struct("<Q")
_NUMBER_MAX: Final = (1 << 64) - 1
_HALF: Final = struct.Struct("<I")
_ENDS: Final = struct.Struct("<2I")
_ROW: Final = struct.Struct("<3I")
_PAGE: Final = struct.Struct("<12xHH")
_PAGE_ROW: Final = struct.Struct("<IHH4s")
_LEAF_BYTES_MAX: Final = (1 << 31) - 1
_MIX_PRIME: Final = 0x100000001B3
"""That of the 64-bit FNV hash."""
assert _RECORD.size == RECORD_HEADER_BYTES


def crc32(data: bytes | bytearray | memoryview, value: int = 0, start: int = 0, /) -> int:
    """CRC-32 as in zlib (RFC 1952, section 8) of what ``data`` has from its byte ``start`` on, going on from ``value``.

    Raises ``ValueError`` when it has no such byte and does not end there.
    """
    if start == 0 and type(data) is bytes:
        return zlib.crc32(data, value)
    content = memoryview(data)
    if not 0 <= start <= content.nbytes:
        raise ValueError(f"{content.nbytes} bytes have none from {start} on")
    return zlib.crc32(content.cast("B")[start:], value)


def tag_crc16(key: bytes, /) -> int:
    """CRC-16 (XMODEM, initial value 0) of a key's tag: what stands between its first ``{`` and the next ``}``.

    Without one, or with nothing between, it is of the whole key.
    """
    opening = key.find(b"{")
    if opening >= 0:
        closing = key.find(b"}", opening + 1)
        if closing > opening + 1:
            key = key[opening + 1 : closing]
    return binascii.crc_hqx(key, 0)


def mix(value: int, number: int, /) -> int:
    """The rolling hash of 64 bits that follows ``value`` when ``number``, one of 64 bits, is added to what it is of."""
    if not (0 <= value <= _NUMBER_MAX and 0 <= number <= _NUMBER_MAX):
        raise OverflowError("a rolling hash is made of numbers of 64 bits")
    return (value * _MIX_PRIME + number + 1) & _NUMBER_MAX


def pack_items(items: Sequence[Any], /) -> bytes:
    """The target of a pointer to a ``List(Data)``: the items' pointers and then their bytes, in whole words.

    Raises ``TypeError`` for an item that is neither ``bytes`` nor ``bytearray`` nor ``memoryview``, and
    ``OverflowError`` for what no pointer can say: an item of half a gibibyte, or a list of two.
    """
    between = len(items) - 1
    pointers: list[int] = []
    parts: list[Any] = [b""]
    for item in items:
        if type(item) not in (bytes, bytearray, memoryview):
            raise TypeError(f"an item is bytes, not {type(item).__name__}")
        size = memoryview(item).nbytes
        if size >= 1 << 29 or between >= 1 << 29:
            raise OverflowError("a list of byte strings that is too large for a message")
        pointers.append(size << _SIZE_BITS | _BYTES_POINTER | between << 2)
        between += ((size + 7) >> 3) - 1
        parts.append(item)
        if size & 7:
            parts.append(_PADDING[8 - (size & 7)])
    parts[0] = struct.pack(f"<{len(pointers)}Q", *pointers)
    return b"".join(parts)


def unpack_items(message: bytes, start: int, count: int, items: list[Any], /) -> int:
    """Append the items of the ``List(Data)`` that begins at a word of a message's segment; the word after it.

    Each item must begin where the one before ended, so that what is read is no more than what was sent; -1 when one
    does not, when they are more than ``ITEMS_MAX``, and when they are not all in the message.
    """
    begin = 8 + 8 * (start + count)
    if start < 0 or not 0 <= count <= ITEMS_MAX or begin > len(message):
        return -1
    pointers: tuple[int, ...] = struct.unpack_from(f"<{count}Q", message, 8 + 8 * start)
    expected = _BYTES_POINTER | (count - 1) << 2
    for pointer in pointers:
        # What the pointer says beyond where its target must begin is the size, in its upper bits.
        rest = pointer - expected
        size = rest >> _SIZE_BITS
        end = begin + size
        if rest & _BELOW_SIZE or size < 0 or end > len(message):
            return -1
        items.append(message[begin:end])
        words = (size + 7) >> 3
        begin += words << 3
        expected += (words - 1) << 2
    return (begin >> 3) - 1


def pack_columns(fields: int, columns: dict[int, Any], /) -> bytes:
    """A framed message of one segment whose root has so many pointers and nothing else.

    ``columns`` has the fields that are set, by their places: ``bytes``, or a list or tuple of byte strings. They lie in
    the message in its order. Raises as ``pack_items`` does, and ``ValueError`` for a place that there is not.
    """
    pointers = [0] * fields
    parts: list[bytes] = []
    words = fields
    for place, column in columns.items():
        if type(column) not in (bytes, list, tuple):
            raise TypeError(f"a column is bytes, or a list or tuple of them, not {type(column).__name__}")
        if not 0 <= place < fields:
            raise ValueError("a column for which there is no field")
        if len(column) >= 1 << 29 or words >= 1 << 29:
            raise OverflowError("columns that are too large for a message")
        kind, content = (IN_BYTES, column) if type(column) is bytes else (OF_POINTERS, pack_items(column))
        pointers[place] = len(column) << _SIZE_BITS | kind << 32 | (words - place - 1) << 2 | _LIST
        parts += (content, _PADDING[-len(content) & 7])
        words += (len(content) + 7) >> 3
    head = _TABLE.pack(0, 1 + words, 0, fields << 16)
    return b"".join([head, struct.pack(f"<{fields}Q", *pointers), *parts])


def take_columns(message: bytes, kinds: bytes, start: int = 0, /) -> tuple[Any, ...] | None:
    """The fields of one framed message whose root has pointers of these ``kinds``; None for any other layout.

    It goes from the byte ``start`` to the end of what is given.

    A field of bytes is ``bytes``, one of pointers a list of them, any other None. What is not set is empty; fields
    behind those that are known are passed over. All fields together may take as many bytes as the message has, so that
    pointers to one place cannot make a small message large.
    """
    if type(message) is not bytes or type(kinds) is not bytes:
        raise TypeError("a message is bytes, and so are the kinds of its fields")
    if not 0 <= start <= len(message):
        raise ValueError(f"{len(message)} bytes have none from {start} on")
    message = message[start:]
    if len(message) < 16:
        return None
    more_segments, words, offset, counts = _TABLE.unpack_from(message)
    begin = 16 + 8 * (counts & 0xFFFF)
    end = begin + 8 * (counts >> 16)
    if more_segments or offset or len(message) != 8 + 8 * words or end > len(message):
        return None
    columns: list[Any] = []
    left = len(message)
    for place, kind in enumerate(kinds):
        if kind not in (IN_BYTES, OF_POINTERS):
            columns.append(None)
            continue
        taken = _take_column(message, begin + 8 * place, end, kind)
        if taken is None or taken[1] > left:
            return None
        columns.append(taken[0])
        left -= taken[1]
    return tuple(columns)


def _take_column(message: bytes, at: int, pointers_end: int, kind: int) -> tuple[Any, int] | None:
    """The field whose pointer lies at a byte, and of how many bytes it is."""
    offset, target = _POINTER.unpack_from(message, at) if at < pointers_end else (0, 0)
    items: list[bytes] = []
    if offset == 0 and target == 0:
        return (b"" if kind == IN_BYTES else items), 0
    begin = at + 8 + 8 * (offset >> 2)
    count = target >> 3
    if offset & 3 != _LIST or target & 7 != kind or begin < 16:
        return None
    if kind == IN_BYTES:
        return (message[begin : begin + count], count) if begin + count <= len(message) else None
    if count == 0:
        return items, 0
    after = unpack_items(message, (begin >> 3) - 1, count, items)
    return None if after < 0 else (items, 8 + 8 * after - begin)


def put_records(
    held: dict[bytes, bytes | None], keys: Sequence[bytes], values: Sequence[bytes], first_number: int, /
) -> tuple[int, int]:
    """Put a record of each value under its key; how many keys ``held`` has more, and how many bytes of both.

    A record is checksum u32 | number u64 | value, little-endian, where numbers are consecutive from ``first_number``
    up and the checksum is CRC-32 over key, number and value. Raises ``ValueError`` for columns of different lengths,
    ``TypeError`` for what is not ``bytes``, ``OverflowError`` for a number of over 64 bits; then nothing was changed.
    """
    if len(keys) != len(values):
        raise ValueError(f"{len(keys)} keys have {len(values)} values")
    if not {*map(type, keys), *map(type, values)} <= {bytes}:
        raise TypeError("keys and values are bytes")
    if keys and not 0 <= first_number <= _NUMBER_MAX + 1 - len(keys):
        raise OverflowError("a number that no record can hold")
    numbers = range(first_number, first_number + len(keys))
    checksums = map(zlib.crc32, values, map(zlib.crc32, map(_NUMBER.pack, numbers), map(zlib.crc32, keys)))
    records = map(add, map(_RECORD.pack, checksums, numbers), values)
    changes: dict[bytes, bytes | None] = dict(zip(keys, records, strict=True))
    more_bytes = _bytes_of(changes)
    more_keys = len(changes)
    if not held.keys().isdisjoint(changes):
        known = {key: held[key] for key in changes if key in held}
        more_bytes -= _bytes_of(known)
        more_keys -= len(known)
    held.update(changes)
    return more_keys, more_bytes


def _bytes_of(records: dict[bytes, bytes | None]) -> int:
    return sum(map(len, records)) + sum(map(len, filter(None, records.values())))


def open_record(key: bytes, record: bytes, /) -> tuple[int, bytes] | None:
    """The number and the value in a record of ``put_records``; None when it is not one of ``key``, or was changed."""
    if type(key) is not bytes or type(record) is not bytes:
        raise TypeError("key and record are bytes")
    if len(record) < RECORD_HEADER_BYTES:
        return None
    checksum, number = _RECORD.unpack_from(record)
    if crc32(record, zlib.crc32(key), _CHECKSUM_BYTES) != checksum:
        return None
    return number, record[RECORD_HEADER_BYTES:]


def is_all(data: bytes, byte: int, /) -> bool:
    """Whether ``data`` has no byte but this one."""
    return data.count(byte) == len(data)


def measure(items: Sequence[bytes], /) -> tuple[int, int, int]:
    """The shortest and the longest size among ``items``, at least one, and their sum."""
    sizes = [len(item) for item in items]
    return min(sizes), max(sizes), sum(sizes)


def are_within(keys: Sequence[bytes], start: bytes, end: bytes, /) -> bool:
    """Whether all ``keys``, at least one, lie in [``start``, ``end``); an empty ``end`` means no end."""
    return start <= min(keys) and (not end or max(keys) < end)


def sort_places(keys: tuple[bytes, ...], /) -> bytes:
    """The places of ``keys`` in their ascending order, each as u32 of this machine, for ``pack_leaves``."""
    if type(keys) is not tuple or not {*map(type, keys)} <= {bytes}:
        raise TypeError("sort_places takes a tuple of byte strings")
    return array("I", sorted(range(len(keys)), key=keys.__getitem__)).tobytes()


def pack_leaves(
    prefix: bytes,
    keys: tuple[bytes, ...],
    records: tuple[bytes | None, ...],
    places: bytes,
    start: int,
    leaf_bytes_max: int,
    bytes_max: int,
    /,
) -> tuple[int, list[tuple[bytes, bytes]]]:
    """The next leaves of the rows that ``places`` orders: where to go on, and each leaf behind the key of its last row.

    A row is a key behind ``prefix`` and its record, empty for None. A leaf has one row, or as many as take no more than
    ``leaf_bytes_max``; the last leaf is the one with which all take ``bytes_max`` or more. Little-endian::

        rows u32 | for each: key_end u32, record_end u32, from the first key on | for each: key, record

    Raises ``ValueError`` for columns of different lengths, ``TypeError`` for what is not ``bytes``, ``OverflowError``
    for a row of 2 GiB.
    """
    if len(records) != len(keys) or len(places) != 4 * len(keys) or start < 0:
        raise ValueError("each key has a record and a place in the order")
    order = memoryview(places).cast("I")
    leaves: list[tuple[bytes, bytes]] = []
    while start < len(order) and bytes_max > 0:
        ends: list[bytes] = []
        content: list[bytes] = []
        last, at, size = b"", 0, _HALF.size
        for place in order[start:]:
            key, record = prefix + keys[place], records[place] or b""
            more = _ENDS.size + len(key) + len(record)
            if ends and size + more > leaf_bytes_max:
                break
            size += more
            if size > _LEAF_BYTES_MAX:
                raise OverflowError("a row that is too large for a leaf")
            ends.append(_ENDS.pack(at + len(key), at + len(key) + len(record)))
            content += (key, record)
            last, at = key, at + len(key) + len(record)
        leaves.append((last, b"".join([_HALF.pack(len(ends)), *ends, *content])))
        start += len(ends)
        bytes_max -= size
    return start, leaves


def find_row(leaf: bytes | memoryview, key: bytes, /) -> bytes | None:
    """The record of ``key`` in a leaf, None where it has none. Raises ``ValueError`` for what is no leaf."""
    row = first_row(bytes(leaf), key)
    return row[1] if row is not None and row[0] == key else None


def first_row(leaf: bytes, key: bytes, /) -> tuple[bytes, bytes] | None:
    """The first row of a leaf from ``key`` on, if any. Raises as ``find_row``. There is none in C."""
    count, content = _measure_leaf(leaf)
    low, high = 0, count
    row = None
    while low < high:
        middle = (low + high) // 2
        # A row begins where the one before it ended, and that end stands right before its own two.
        begin, key_end, end = _ROW.unpack_from(leaf, _ENDS.size * middle)
        if middle == 0:
            begin = 0
        if not begin <= key_end <= end <= len(leaf) - content:
            raise ValueError("these bytes are no leaf")
        found = leaf[content + begin : content + key_end]
        if found < key:
            low = middle + 1
            continue
        high, row = middle, (found, leaf[content + key_end : content + end])
        if found == key:
            break
    return row


def merge_leaves(
    runs: tuple[tuple[bytes | memoryview, ...], ...], after: bytes, end: bytes, rows_max: int, bytes_max: int, /
) -> list[tuple[bytes, bytes]]:
    """The rows above ``after`` in the leaves of several runs, ascending; of equal keys the row of the first run.

    They go up to the key ``end``, or to the last one where that is empty, and are at most ``rows_max``; the last one is
    the one with which all have ``bytes_max`` or more. Raises ``ValueError`` for what is no leaf.
    """
    rows: list[tuple[bytes, bytes]] = []
    sources = [(row for leaf in leaves for row in _rows_in(bytes(leaf))) for leaves in runs]
    for key, record in heapq.merge(*sources, key=itemgetter(0)):
        if key <= after or (rows and key == rows[-1][0]):
            continue
        if len(rows) >= rows_max or bytes_max <= 0 or (end and key > end):
            break
        rows.append((key, record))
        bytes_max -= len(key) + len(record)
    return rows


def _measure_leaf(leaf: bytes) -> tuple[int, int]:
    """How many rows it has, and where their bytes begin."""
    count = _HALF.unpack_from(leaf)[0] if len(leaf) >= _HALF.size else 0
    content = _HALF.size + _ENDS.size * count
    if count == 0 or content > len(leaf):
        raise ValueError("these bytes are no leaf")
    return count, content


def _rows_in(leaf: bytes) -> Iterator[tuple[bytes, bytes]]:
    _, content = _measure_leaf(leaf)
    begin = content
    for key_end, end in _ENDS.iter_unpack(leaf[_HALF.size : content]):
        if not begin <= content + key_end <= content + end <= len(leaf):
            raise ValueError("these bytes are no leaf")
        yield leaf[begin : content + key_end], leaf[content + key_end : content + end]
        begin = content + end


def digest_rows(rows: Sequence[tuple[bytes, bytes | memoryview]], /) -> int:
    """The sum, over all records that begin with a checksum u32, of that checksum and ``DIGEST_OF_A_ROW``."""
    checksums = [_HALF.unpack_from(record)[0] for _, record in rows if len(record) >= _CHECKSUM_BYTES]
    total: int = sum(checksums)
    return len(checksums) * DIGEST_OF_A_ROW + total


def digest_page(page: bytes, /) -> tuple[bytes, int] | None:
    """The four bytes that all keys of an ordinary leaf page of LMDB begin with, and ``digest_rows`` of its rows.

    Ordinary: it has rows, they fill it without gap or overlap, none has flags, and keys and records have four bytes or
    more. None for any other bytes. Little-endian, and each row begins at an even offset::

        12 bytes | end of the offsets u16 | start of the rows u16 | for each row: offset u16 | free |
        for each row: bytes of the record u32, flags u16, bytes of the key u16, key, record
    """
    try:
        lower, end = _PAGE.unpack_from(page)
        if lower % 2 or not _PAGE.size < lower <= end < len(page):
            return None
        offsets = sorted(array("H", page[_PAGE.size : lower]))
        prefix, total = _PAGE_ROW.unpack_from(page, end)[3], 0
        for offset in offsets:
            size, flags, key_bytes, begin = _PAGE_ROW.unpack_from(page, offset)
            if offset != end or offset % 2 or flags or begin != prefix or key_bytes < 4 or size < _CHECKSUM_BYTES:
                return None
            total += _HALF.unpack_from(page, offset + 8 + key_bytes)[0]
            end = (offset + 9 + key_bytes + size) & ~1
    except struct.error:
        return None
    return (prefix, len(offsets) * DIGEST_OF_A_ROW + total) if end == len(page) else None
