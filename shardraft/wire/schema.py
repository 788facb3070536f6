"""Loads the Cap'n Proto schemas, and provides the helpers that all encoders and decoders share.

The process has one parser, because two parsers would create distinct types for the same schema. The schema files are
inside the package if it was installed from a wheel, and next to it in a source tree.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

import capnp

import shardraft
from shardraft.octets.plain import ITEMS_MAX
from shardraft.platform.working_directory import call_with_working_directory

MALFORMED: Final = (
    capnp.KjException,
    ValueError,
    RuntimeError,
    AttributeError,
    LookupError,
    OverflowError,
    struct.error,
)
"""The exceptions that decoding a damaged message may raise, including ``UnicodeDecodeError``, a ``ValueError``.

Their messages contain memory addresses, so decoders must replace them with a typed error.
"""

NESTING_MAX: Final = 12
"""The maximum nesting depth of structs and lists in a message. The schemas need 6."""
SEGMENTS_MAX: Final = 64
"""The maximum number of segments in a message.

shardraft sends one segment. Other implementations, which allocate growing segments, need about 12.
"""

_NAMES: Final = ("client", "common", "peer", "rescue", "stored")
_SINGLE_TABLE: Final = struct.Struct("<II")
_NUMBER: Final = struct.Struct("<Q")
_WORDS_SLACK: Final = 128


@cache
def _schemas() -> dict[str, Any]:
    """Parse all schemas at once, with a parser that is never freed.

    The parser keeps file descriptors open, and an application may close them when it becomes a daemon. Parsing another
    file after that would abort the process, and so would the parser's destructor at exit.
    """
    parser = capnp.SchemaParser()
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(parser))
    # On its first file the parser opens the working directory, and aborts the process if it cannot.
    call_with_working_directory(lambda: _parse(parser, "common"))
    return {name: _parse(parser, name) for name in _NAMES}


def _parse(parser: Any, name: str) -> Any:
    package = Path(shardraft.__file__).parent
    for directory in (package / "schema", package.resolve().parent / "schema"):
        if directory.is_dir():
            return parser.load(str(directory / f"{name}.capnp"))
    from importlib.resources import as_file, files  # Slow to import, and only a package in a zip file needs it.

    with as_file(files("shardraft") / "schema") as extracted:
        return parser.load(str(extracted / f"{name}.capnp"))


@cache
def load(name: str) -> Any:
    """Return the parsed module of ``schema/<name>.capnp``."""
    return _schemas()[name]


def items_bytes(items: Sequence[bytes]) -> int:
    """Return an upper bound on the encoded size of ``items`` as a ``List(Data)``."""
    return sum(map(len, items)) + 16 * len(items) + 8


def open_message(schema: Any, message: bytes) -> Any:
    """Return a reader for the root struct of one framed message. Raises one of ``MALFORMED``.

    The reader may traverse only twice as many words as the message has, so that many pointers to the same data cannot
    expand a small message. It detects errors lazily, so the caller must read every field inside the same ``try``.
    """
    if len(message) < 16:
        raise ValueError("shorter than any message")
    more_segments, words = _SINGLE_TABLE.unpack_from(message)
    if more_segments:
        segments = _split_segments(message, more_segments + 1)
    elif len(message) == 8 + 8 * words:
        segments = (message[8:],)
    else:
        raise ValueError("not as long as its segment table says")
    return schema.from_segments(segments, (len(message) >> 2) + _WORDS_SLACK, NESTING_MAX)


def _split_segments(message: bytes, count: int) -> tuple[bytes, ...]:
    if count > SEGMENTS_MAX:
        raise ValueError("too many segments")
    words = struct.unpack_from(f"<{count}I", message, 4)
    start = 4 + 4 * count + 4 * ((count + 1) % 2)
    segments = []
    for length in words:
        segments.append(message[start : start + 8 * length])
        start += 8 * length
    if start != len(message):
        raise ValueError("not as long as its segment table says")
    return tuple(segments)


def data_list(reader: Any, items_max: int = ITEMS_MAX) -> list[bytes]:
    """Return the items of a ``List(Data)``. Raises ``ValueError``, before reading any, if there are too many."""
    if len(reader) > items_max:
        raise ValueError("too many items")
    return list(reader)


def pack_numbers(numbers: Sequence[int]) -> bytes:
    """Pack numbers into a column of little-endian u64."""
    if len(numbers) == 1:  # The usual case needs no format string to be built and looked up.
        return _NUMBER.pack(numbers[0])
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def numbers_at(message: bytes, at: int, count: int) -> tuple[int, ...]:
    """Unpack ``count`` u64, from byte ``at`` of ``message`` on."""
    return _NUMBER.unpack_from(message, at) if count == 1 else struct.unpack_from(f"<{count}Q", message, at)


def unpack_numbers(column: bytes) -> tuple[int, ...]:
    """Unpack a column of u64. Raises ``struct.error`` if its length is not a multiple of 8."""
    return struct.unpack(f"<{len(column) >> 3}Q", column)


def pack_positions(positions: Sequence[int]) -> bytes:
    """Pack positions into a column of little-endian u16."""
    return struct.pack(f"<{len(positions)}H", *positions)


def unpack_positions(column: bytes) -> tuple[int, ...]:
    """Unpack a column of u16. Raises ``struct.error`` if its length is odd."""
    return struct.unpack(f"<{len(column) >> 1}H", column)
