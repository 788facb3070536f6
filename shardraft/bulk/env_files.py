"""Reads ``.env`` files: one ``NAME=value`` per line, where a quoted value may span lines."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from typing import Final

from shardraft.bulk import records
from shardraft.bulk.records import (
    ENCODING_ADVICE,
    UNDECODABLE,
    BadRecord,
    FileReading,
    Record,
    UnreadableSource,
    record_of,
)

ASSIGNMENT: Final = re.compile(r"[ \t\ufeff]*+(?:(?:export|declare -x)[ \t]+)?([\w./-]++)[ \t]*=")
_UP_TO_QUOTE: Final = {'"': re.compile(r'((?:[^"\\]++|\\.)*+)"', re.DOTALL), "'": re.compile(r"([^']*+)'")}
_END_OF_VALUE: Final = re.compile(r"\s*+(?:#|$)")
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}
_SHELL_APOSTROPHE: Final = re.compile(r"""\\''|"'"\'""")
"""Follows a closing single quote where a shell's quoting writes an apostrophe, and opens the next quoted part."""
_DISPUTED: Final = {
    "": re.compile(r"^`|^\$'|\\(?:[\W]|u[0-9a-fA-F]{4}|$)"),
    "'": re.compile(r"\\\\|\\$"),
    '"': re.compile(r'^(?:[^\\]++|\\[nrt"\\$])*+\\'),
}
"""For each kind of quoting, the text that programs which write or read ``.env`` files interpret differently."""
_DISPUTED_WARNING: Final = (
    "warning: backslashes or backticks are stored as written, although some programs take them for escapes or quotes "
    "(for Java's escapes, pass --format properties)"
)


def records_of_env(lines: Iterable[str | None], reading: FileReading) -> Iterator[Record | BadRecord]:
    """Yield the records of a ``.env`` file. None in ``lines`` stands for a line that is too long."""
    reading.detected_format = "a .env file"
    numbered = enumerate(lines, start=1)
    for number, line in numbered:
        if line is None:
            raise records.too_long(number)
        if found := ASSIGNMENT.match(line):
            try:
                value = _value(found[1], line[found.end() :], number, numbered, reading)
                yield record_of({"key": found[1], "value_base64" if reading.values == "base64" else "value": value})
            except ValueError as error:
                yield BadRecord(number, str(error))
        elif re.match(r"\s*\[\[?[\w. -]+\]\]?\s*$", line):
            raise UnreadableSource(
                f"line {number}: this is TOML or INI, whose sections are not read: convert it to JSON"
            )
        elif line.strip(" \t\r\n\ufeff\x1a")[:1] not in ("", "#"):
            yield BadRecord(number, _why_no_assignment(line))


def _why_no_assignment(line: str) -> str:
    if UNDECODABLE in line:
        return f"it cannot be decoded: {ENCODING_ADVICE}"
    name, equals, _ = line.partition("=")
    found = re.search(r"[^\w./-]", re.sub(r"^(export|declare -x)[ \t]+", "", name.strip(" \t\ufeff")))
    if not equals or found is None:
        return "expected NAME=value"
    return f"expected NAME=value, but the name contains {found[0]!r}: use JSON or CSV for such keys"


def _value(name: str, text: str, number: int, rest: Iterator[tuple[int, str | None]], reading: FileReading) -> str:
    quote = text.lstrip()[:1]
    if quote in _UP_TO_QUOTE:
        value = _read_quoted(quote, text.lstrip()[1:], number, rest)
    else:
        value, *comment = re.split(r"[ \t]#", text, maxsplit=1)
        value = value.strip(" \t\r\n")
        if comment:
            reading.warnings.add("left out: comments after unquoted values", name)
    if _DISPUTED.get(quote, _DISPUTED[""]).search(value):
        reading.warnings.add(_DISPUTED_WARNING, name)
    if quote != "'" and re.search(r"(?<!\\)\$[{A-Za-z_]", value):
        reading.warnings.add("warning: references such as ${NAME} are stored as written, not expanded", name)
    if quote == '"':
        if re.match(r"[A-Za-z]:\\(?!\\)", value) and re.search(r"\\[nrt]", value):
            raise ValueError(f"the backslashes in {name} could be escapes or part of a path: use single quotes")
        written, value = value, re.sub(r"\\(.)", lambda found: _ESCAPES.get(found[1], found[0]), value)
        if value != written:
            reading.warnings.add("note: escapes changed these values; single quotes keep backslashes", name)
    return value


def _read_quoted(quote: str, line: str, number: int, rest: Iterator[tuple[int, str | None]]) -> str:
    value = io.StringIO()
    at, spans_lines, escapes_apostrophes = 0, False, False
    while True:
        if (found := _UP_TO_QUOTE[quote].match(line, at)) is not None:
            at = found.end()
            is_last = _END_OF_VALUE.match(line, at) is not None
            if quote == "'" and found[1].endswith("\\") and (escapes_apostrophes or not is_last):
                escapes_apostrophes = True
                value.write(found[1][:-1] + "'")
            elif quote == "'" and (apostrophe := _SHELL_APOSTROPHE.match(line, at)):
                at = apostrophe.end()
                value.write(found[1] + "'")
            else:
                break
            continue
        value.write(line[at:].rstrip("\r\n") + "\n")
        _, following = next(rest, (0, ""))
        if following is None or value.tell() > records.RECORD_CHARACTERS_MAX:
            raise records.too_long(number)
        if not following:
            raise UnreadableSource(f"line {number}: a quote is not closed")
        line, at, spans_lines = following, 0, True
    if not is_last:
        # The value spans lines, and text follows its closing quote. Probably the real closing quote is missing, this
        # quote opens a later value, and the lines in between are assignments.
        if spans_lines:
            raise UnreadableSource(f"line {number}: a quote is not closed")
        raise ValueError('text follows the closing quote: use double quotes, and write \\" inside them')
    return value.getvalue() + found[1]
