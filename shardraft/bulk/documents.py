"""Records in JSON: one a line, in an array, pretty-printed one after another, or as the members of one object."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, TextIO

from shardraft.bulk import records
from shardraft.bulk.records import BadRecord, FileReading, Record, UnreadableSource, plain_name, record_of

PIECE_CHARACTERS: Final = 64 << 10
_TOKEN: Final = re.compile(r'"(?:[^"\\\n]++|\\.)*+"|["\[\]{},]')
_NOT_SPACE: Final = re.compile(r"[^\s\ufeff\x1a]")
_BASE64_EXPORTS: Final = {
    "Consul": (frozenset({"key", "flags", "value"}), ".[] | {key, value_base64: .value}"),
    "etcd": (
        frozenset({"key", "create_revision", "mod_revision", "version", "value"}),
        ".kvs[] | {key_base64: .key, value_base64: .value}",
    ),
}
"""These use our names for what is base64, so their records would be stored wrongly without a word."""


class _Number(str):
    """A number as it was written: 1.10 and twenty digits stay what they are."""


# An object becomes a tuple of pairs, so that a name that occurs twice is seen.
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=tuple, parse_int=_Number, parse_float=_Number, parse_constant=_Number
)


def records_of_lines(lines: Iterable[str | None], reading: FileReading) -> Iterator[Record | BadRecord]:
    """None stands for a line that is too long."""
    reading.taken_for = "JSON lines"
    for number, line in enumerate(lines, start=1):
        if line is None:
            yield BadRecord(number, f"longer than {records.RECORD_CHARACTERS_MAX} characters")
        elif (text := line.strip(" \t\r\n\ufeff\x1a\x1e,")).startswith(("#", "//")):
            reading.remarks.add("left out: comments", f"line {number}")
        elif text:
            yield _record(_parsed(text, number), number, reading)


def records_of_document(start: str, rest: TextIO, reading: FileReading) -> Iterator[Record | BadRecord]:
    """An array is read element by element, so it may be of any size."""
    reading.taken_for = "JSON"
    scanner = _Scanner(start, rest)
    is_first = True
    while sign := scanner.peek():
        if sign == "[":
            reading.taken_for = "a JSON array"
            yield from (_record(value, line, reading) for line, value in scanner.elements())
        elif sign == ",":
            scanner.advance(1)
        else:
            line, value = scanner.take_value()
            if is_first and type(value) is tuple and not _is_record(value, reading) and not scanner.peek():
                yield from _records_of_members(value, line, reading)
            else:
                yield _record(value, line, reading)
        is_first = False


class _Scanner:
    """Finds where values end by their brackets alone, so that a mistake inside one spoils no other."""

    def __init__(self, start: str, rest: TextIO) -> None:
        self._text = start
        self._rest = rest
        self._at = 0
        self._line = 1

    def _read_on(self) -> bool:
        kept = self._text[self._at :]
        if len(kept) > records.RECORD_CHARACTERS_MAX:
            raise UnreadableSource(f"line {self._line}: longer than {records.RECORD_CHARACTERS_MAX} characters")
        more = self._rest.read(max(PIECE_CHARACTERS, len(kept)))
        self._text, self._at = kept + more, 0
        return bool(more)

    def advance(self, count: int) -> None:
        self._line += self._text.count("\n", self._at, self._at + count)
        self._at += count

    def peek(self) -> str:
        """The next sign after white space; "" at the end."""
        while (found := _NOT_SPACE.search(self._text, self._at)) is None:
            if not self._read_on():
                return ""
        self.advance(found.start() - self._at)
        return found[0]

    def elements(self) -> Iterator[tuple[int, Any]]:
        self.advance(1)
        while (sign := self.peek()) != "]":
            if not sign:
                raise UnreadableSource(f"line {self._line}: the file ends inside its array; was it cut short?")
            if sign == ",":
                self.advance(1)
            else:
                yield self.take_value()
        self.advance(1)

    def take_value(self) -> tuple[int, Any]:
        while (end := self._end_of_value()) is None:
            if not self._read_on():
                raise UnreadableSource(f"line {self._line}: what begins here is not JSON, or is cut short")
        line, text = self._line, self._text[self._at : end]
        self.advance(len(text))
        return line, _parsed(text, line)

    def _end_of_value(self) -> int | None:
        depth = 0
        for token in _TOKEN.finditer(self._text, self._at):
            sign = token[0]
            if sign == '"':
                if self._text.find("\n", token.end()) < 0:
                    return None
                self.advance(token.start() - self._at)
                raise UnreadableSource(f"line {self._line}: a quote is not closed")
            if sign in "[{":
                depth += 1
            elif sign in "]}," and depth == 0:
                return max(token.start(), self._at + 1)
            elif sign in "]}" and (depth := depth - 1) == 0:
                return token.end()
        return None


def _parsed(text: str, line: int) -> Any:
    try:
        return _DECODER.decode(text)
    except json.JSONDecodeError as error:
        return BadRecord(line + error.lineno - 1, f"not JSON ({error.msg.removesuffix(' at').lower()})")
    except RecursionError:
        return BadRecord(line, "not JSON (nested too deeply)")


def _is_record(value: object, reading: FileReading) -> bool:
    return type(value) is tuple and any(plain_name(name) in reading.roles for name, _ in value)


def _records_of_members(members: Any, line: int, reading: FileReading) -> Iterator[Record | BadRecord]:
    """The one object of a file either wraps its records, or its members are the keys."""
    lists = [name for name, value in members if isinstance(value, list) and value and _is_record(value[0], reading)]
    reading.taken_for = f"JSON with records in {', '.join(lists)}" if lists else "a JSON object of keys and values"
    as_members = FileReading(remarks=reading.remarks)
    for name, value in members:
        if not lists:
            yield _record((("key", name), ("value", value)), line, as_members)
        elif name in lists and isinstance(value, list):
            yield from (_record(each, line, reading) for each in value)
        else:
            reading.remarks.add("left out: unknown fields", name)


def _record(value: Any, line: int, reading: FileReading) -> Record | BadRecord:
    if isinstance(value, BadRecord):
        return value
    if not isinstance(value, tuple):
        return BadRecord(line, "not a JSON object")
    try:
        return record_of(_fields(value, reading))
    except (ValueError, RecursionError) as error:
        return BadRecord(line, str(error))


def _fields(members: tuple[tuple[str, Any], ...], reading: FileReading) -> dict[str, str]:
    fields: dict[str, str] = {}
    roles, is_converted, is_null = reading.roles, False, False
    for name, value in members:
        role = roles.get(name) or roles.get(plain_name(name))
        if role is None:
            reading.remarks.add("left out: unknown fields", name)
        elif role in fields:
            raise ValueError(f"{name} occurs twice")
        elif value is None:
            is_null |= role == "value"
        elif role == "value" and type(value) is not str:
            fields[role], is_converted = _as_json(value), True
        elif isinstance(value, str):
            fields[role] = value
        else:
            raise ValueError(f"{name} is not a string or a number")
    if not fields:
        raise ValueError("a record has either key or key_base64; --key-field and --value-field name other fields")
    if is_null and "value_base64" not in fields:
        raise ValueError(f'the value of {fields.get("key", "")[:60]!r} is null; write "" for an empty one')
    if len(members) > len(fields):
        _check_origin({name.lower() for name, _ in members}, fields.get("value", ""))
    if is_converted:
        reading.remarks.add("note: values that are no strings are stored as their JSON text", fields.get("key", ""))
    return fields


def _check_origin(names: set[str], value: str) -> None:
    for origin, (theirs, conversion) in _BASE64_EXPORTS.items():
        if names >= theirs and len(value) % 4 == 0 and re.fullmatch(r"[A-Za-z0-9+/]+=*", value):
            raise ValueError(f"this looks like an export of {origin}, in base64: convert it with jq -c '{conversion}'")


def _as_json(value: object) -> str:
    if isinstance(value, tuple):
        return "{" + ",".join(f"{_as_json(name)}:{_as_json(each)}" for name, each in value) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_as_json, value)) + "]"
    return value if isinstance(value, _Number) else json.dumps(value, ensure_ascii=False)
