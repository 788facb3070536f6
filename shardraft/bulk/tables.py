"""Reads records from CSV and TSV. The header determines the roles of the columns, the delimiter and the quoting."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

import attrs

from shardraft.bulk import records
from shardraft.bulk.encoded import decoded_record, had_lease
from shardraft.bulk.records import BadRecord, FileReading, Record, UnreadableSource, plain_name
from shardraft.bulk.ttls import with_checked_ttl, with_lease_ttl

DELIMITERS: Final = {",": "CSV", "\t": "TSV", ";": "CSV with semicolons", "|": "CSV with bars"}
QUOTINGS: Final[dict[str, dict[str, Any]]] = {
    "double": {},
    "single": {"quotechar": "'"},
    "backslash": {"escapechar": "\\"},
    "none": {"quoting": csv.QUOTE_NONE},
}
_RULE: Final = re.compile(r"(?=.*(?:--|:-|\| ?- ?\|))[-|:+\s]+")
"""Matches the line below the header of a Markdown table, or of a table that a database shell has printed."""
_NEEDLESSLY_QUOTED: Final = re.compile(r'(?:^|\t)"[^"\t\r\n,;]+"(?:[\t\r\n]|$)')


@attrs.frozen
class TableHeader:
    """The columns and dialect of a table, as detected from its header line."""

    names: list[str]
    roles: list[str | None]
    delimiter: str
    quoting: str | None
    """A key of ``QUOTINGS``, or None if neither the header nor ``--quoting`` determines it."""
    is_spaced: bool
    """Whether each delimiter is followed by a space that is not part of the cell."""


def header_of(line: str, reading: FileReading) -> TableHeader | None:
    """Parse ``line`` as a table header. Returns None unless it has both a key column and a value column."""
    quoting = reading.quoting or {"'": "single", '"': "double"}.get(line[:1])
    for delimiter in DELIMITERS:
        try:
            (names,) = csv.reader([line], delimiter=delimiter, skipinitialspace=True, **QUOTINGS[quoting or "double"])
        except csv.Error:
            continue
        roles = [reading.roles.get(plain_name(name)) for name in names]
        if {"key", "value"} <= {role.removesuffix("_base64") for role in roles if role}:
            return TableHeader(names, roles, delimiter, quoting, line.count(f"{delimiter} ") >= len(names) - 1)
    return None


def records_of_table(
    header: TableHeader, header_line: int, lines: Iterable[str | None], reading: FileReading
) -> Iterator[Record | BadRecord]:
    """Yield the records in ``lines``, which are the lines below the header. None stands for a line that is too long."""
    reading.detected_format = DELIMITERS[header.delimiter] + (
        " and a space before each cell" if header.is_spaced else ""
    )
    _check_columns(header, header_line)
    written: list[str] = []
    number = header_line + 1

    def remembered() -> Iterator[str]:
        characters = parts = 0
        for line in lines:
            if not written:
                characters = parts = 0
            if line is None or (characters := characters + len(line)) > records.RECORD_CHARACTERS_MAX:
                raise records.too_long(number)
            if (parts := parts + line.count(header.delimiter) + 1) > records.RECORD_PARTS_MAX:
                limit = f"{records.RECORD_PARTS_MAX} delimiters and line breaks"
                raise UnreadableSource(f"line {number}: the row exceeds the limit of {limit}")
            written.append(line)
            yield line

    csv.field_size_limit(records.RECORD_CHARACTERS_MAX)
    dialect = {"delimiter": header.delimiter, **QUOTINGS[header.quoting or "double"]}
    rows = csv.reader(remembered(), strict=True, skipinitialspace=header.is_spaced, **dialect)
    while True:
        number += len(written)
        written.clear()
        try:
            cells = next(rows, None)
            if cells is None:
                return
            if header.delimiter == "|" and number == header_line + 1 and _RULE.fullmatch(written[0]):
                raise UnreadableSource("this is a Markdown or text table, whose cells are padded: convert it to CSV")
            if _is_data(cells, header, number, reading):
                _check_quotes(cells, written, header)
                yield _record(cells, header, reading)
        except csv.Error:
            # The malformed row spans lines. Reading must stop, because the lines that follow may be new rows or the
            # rest of a quoted cell.
            if len(written) > 1:
                raise UnreadableSource(f"line {number}: a quote is not closed; see --quoting") from None
            yield BadRecord(number, 'its quotes do not pair up: write "" for one inside a cell, or see --quoting')
        except ValueError as error:
            yield BadRecord(number, str(error))


def _check_columns(header: TableHeader, line: int) -> None:
    for role in filter(None, header.roles):
        if header.roles.count(role) > 1:
            raise UnreadableSource(f"line {line}: the header has two columns for the {role}")


def _is_data(cells: list[str], header: TableHeader, number: int, reading: FileReading) -> bool:
    if not "".join(cells).strip(" \t\x1a"):
        return False
    if cells[1:] == header.names[1:] and plain_name(cells[0]) == plain_name(header.names[0]):
        reading.warnings.add("left out: repeated headers", f"line {number}")
    elif len(cells) == 1 and cells[0].startswith("#"):
        reading.warnings.add("left out: comments", f"line {number}")
    else:
        return True
    return False


def _check_quotes(cells: list[str], written: list[str], header: TableHeader) -> None:
    if header.quoting is not None:
        return
    if header.delimiter == "," and written[0].startswith(('{"key": ', '{"key_base64": ')):
        raise ValueError("it is a line of an export, and no row: import it from a separate file")
    # Spreadsheets quote TSV cells only where necessary, and most other programs never do. So unnecessary quotes may be
    # part of the text.
    if header.delimiter == "\t" and _NEEDLESSLY_QUOTED.search(written[0]):
        raise ValueError("its quotes may belong to the text or not: say --quoting none or --quoting double")
    for role, cell in zip(header.roles, cells, strict=False):
        if len(cell) > 2 and cell[0] == cell[-1] == "'" and (role == "key" or "''" in cell):
            raise ValueError("its single quotes may belong to the text or not: say --quoting double or single")


def _record(cells: list[str], header: TableHeader, reading: FileReading) -> Record:
    width = len(header.names)
    while not header.names[width - 1].strip():
        width -= 1
    if any(cell.strip() for cell in cells[width:]):
        raise ValueError(
            f"{len(cells)} cells under {width} columns: put quotes around a cell with {header.delimiter!r}"
        )
    if {"key", "value"} & set(header.roles[len(cells) :]):
        raise ValueError(f"it has only {len(cells)} of the header's {width} columns")
    fields = {}
    extras: dict[str, object] = {}
    for name, role, cell in zip(header.names, header.roles, cells, strict=False):
        if role is not None:
            fields[role] = cell
        elif cell:
            extras[plain_name(name)] = cell
    for name in ("key", "value"):
        text, encoded = fields.get(name), fields.get(f"{name}_base64")
        if text is not None and encoded is not None and not (text and encoded):
            del fields[name if encoded else f"{name}_base64"]
        if text and text != text.strip(" \xa0"):
            reading.warnings.add(
                f"note: {name}s that begin or end with a space are stored with it", fields.get("key", "")
            )
    if re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", ttl := fields.get("ttl_seconds", "").strip()):
        raise ValueError(f"the point in {ttl} may mark thousands: write {ttl.replace('.', '')}, or {ttl}0")
    if fields.get("key") == "":
        raise ValueError("the key is empty")
    record = decoded_record(fields, extras, reading)
    for name in header.names if extras else ():
        if plain_name(name) in extras:
            reading.warnings.add("left out: cells of unknown columns", name or "(unnamed)")
    if extras:
        record = with_checked_ttl(record, extras, header.names, reading, is_table=True)
    return with_lease_ttl(record, reading) if had_lease(extras) else record
