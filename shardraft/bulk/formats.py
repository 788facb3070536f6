"""Which format a file has, told from its first lines."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from typing import Final, TextIO

from shardraft.bulk import records
from shardraft.bulk.decoding import DAMAGE, open_text
from shardraft.bulk.documents import PIECE_CHARACTERS, records_of_document, records_of_lines
from shardraft.bulk.records import BadRecord, FileReading, Record, UnreadableSource
from shardraft.bulk.tables import header_of, records_of_table

TITLE_LINES_MAX: Final = 100
"""A file that has shown neither a header nor JSON after so many lines of text is refused."""
_LINE_ENDS: Final = ("\n", "\r")
_ARRAY: Final = re.compile(r'\s*\[\s*([\[\]{"]|$)')
_OBJECT: Final = re.compile(r"""[\s\ufeff]*\{\s*(["'}]|$)""")


def records_of_file(file: io.BufferedIOBase, reading: FileReading, name: str = "") -> Iterator[Record | BadRecord]:
    """Read as they are asked for. Raises ``UnreadableSource``, at the start or later."""
    try:
        text, reading.encoding = open_text(file, reading.encoding)
        with text:
            yield from _recognize(text, reading, name.lower().removesuffix(".gz").endswith(".json"))
    except (*DAMAGE, UnicodeError) as error:
        raise UnreadableSource(f"the file is damaged or cut short: {error}") from None


def _recognize(text: TextIO, reading: FileReading, is_named_json: bool) -> Iterator[Record | BadRecord]:
    seen: list[str] = []
    titles: dict[int, str] = {}
    while len(titles) < TITLE_LINES_MAX and (line := text.readline(PIECE_CHARACTERS)):
        seen.append(line)
        is_object = _OBJECT.match(line) is not None
        if is_object or _ARRAY.match(line):
            above = len(seen) - 1
            if is_object and _has_one_a_line(seen, text, is_named_json):
                return records_of_lines(_lines(seen, text), reading)
            _leave_out(titles, reading)
            return records_of_document("\n" * above + "".join(seen[above:]), text, reading)
        if (header := header_of(line, reading)) is not None:
            _leave_out(titles, reading)
            return records_of_table(header, len(seen), _lines([], text), reading)
        if line.strip():
            titles[len(seen)] = line.strip()
    for number, title in titles.items():
        raise UnreadableSource(
            f"line {number}: not JSON, and no header with the columns key and value: {title[:60]!r}; add a header, or "
            'name the columns with --key-field and --value-field ("put --file" stores a whole file as one value)'
        )
    reading.taken_for = "an empty file"
    return iter(())


def _leave_out(titles: dict[int, str], reading: FileReading) -> None:
    for number, title in titles.items():
        reading.remarks.add("left out: title lines", f"line {number} {title[:40]!r}")


def _has_one_a_line(seen: list[str], text: TextIO, is_named_json: bool) -> bool:
    """Whether the object that begins in the last line ``seen`` is a JSON line, sound or not; reads on to tell."""
    if not seen[-1].endswith(_LINE_ENDS):
        seen[-1] += text.readline(records.RECORD_CHARACTERS_MAX)
    first = seen[-1].strip()
    if len(first) > records.RECORD_CHARACTERS_MAX:
        return True
    while line := text.readline(PIECE_CHARACTERS):
        seen.append(line)
        if line.strip():
            return first.endswith("}") or (line.lstrip().startswith("{") and not first.endswith(("[", ":")))
    return not is_named_json


def _lines(seen: list[str], text: TextIO) -> Iterator[str | None]:
    """All lines, of which the last one ``seen`` may be only the beginning; None for one that is too long."""
    limit = records.RECORD_CHARACTERS_MAX
    yield from seen[:-1]
    line = "".join(seen[-1:])
    if not line.endswith(_LINE_ENDS):
        line += text.readline(limit + 1)
    while line:
        yield line if len(line) <= limit else None
        while line and not line.endswith(_LINE_ENDS):
            line = text.readline(PIECE_CHARACTERS)
        line = text.readline(limit + 1)
