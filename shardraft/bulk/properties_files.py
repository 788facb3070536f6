"""Reads Java ``.properties`` files, by the rules of ``java.util.Properties.load``."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from shardraft.bulk import records
from shardraft.bulk.records import BadRecord, FileReading, Record, UnreadableSource, record_of

_SPACE: Final = " \t\f"
_JSON: Final = re.compile(r'\{\s*"|\[\s*\{|[\[{]\s*$')
_KEY: Final = re.compile(r"((?:[^\\=: \t\f]++|\\.)*+)[ \t\f]*[=:]?[ \t\f]*", re.DOTALL)
_ESCAPE: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})++|\\(.)", re.DOTALL)
_ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}


def records_of_properties(lines: Iterable[str | None], reading: FileReading) -> Iterator[Record | BadRecord]:
    """Yield the records of a ``.properties`` file. None in ``lines`` stands for a line that is too long."""
    reading.detected_format = "a Java .properties file"
    for number, line in _logical_lines(lines):
        if reading.format is None and _JSON.match(line):  # Any text is valid, so JSON would be stored as keys.
            raise UnreadableSource(
                f"line {number}: this is JSON, but the file's name says Java properties: pass --format records for an "
                "export, or rename the file; --format properties reads it as properties anyway"
            )
        found = _KEY.match(line)
        assert found is not None
        try:
            key, value = _ESCAPE.sub(_unescape, found[1]), _ESCAPE.sub(_unescape, line[found.end() :])
            if "\\" in line[found.end() :]:
                reading.warnings.add("note: escapes changed these values; write \\\\ for a backslash", key)
            if len(value) > 1 and value[0] == value[-1] in "\"'":
                reading.warnings.add("note: quotes are part of a value in .properties; --format env removes them", key)
            yield record_of({"key": key, "value_base64" if reading.values == "base64" else "value": value})
        except ValueError as error:
            yield BadRecord(number, str(error))


def _logical_lines(lines: Iterable[str | None]) -> Iterator[tuple[int, str]]:
    """Yield each entry with the number of its first line. An odd number of final backslashes continues a line."""
    parts: list[str] = []
    first = size = 0
    for number, line in enumerate(lines, start=1):
        if not parts:
            first, size = number, 0
        if line is None or (size := size + len(line)) > records.RECORD_CHARACTERS_MAX:
            raise records.too_long(first)
        text = line.rstrip("\r\n\x1a").lstrip(_SPACE if parts else f"{_SPACE}\ufeff")  # Joined files have marks.
        if not parts and text[:1] in ("", "#", "!"):
            continue
        if (len(text) - len(text.rstrip("\\"))) % 2:
            parts.append(text[:-1])
        else:
            yield first, "".join([*parts, text])
            parts = []
    if parts:
        yield first, "".join(parts)


def _unescape(found: re.Match[str]) -> str:
    if found[1] == "u":
        raise ValueError("\\u must be followed by four hexadecimal digits; write a backslash as \\\\")
    if found[1] is not None:
        return _ESCAPES.get(found[1], found[1])
    try:
        return bytes.fromhex(found[0].replace("\\u", "")).decode("utf-16-be")
    except UnicodeDecodeError:
        raise ValueError("a \\u escape is half of a surrogate pair") from None
