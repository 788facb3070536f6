"""Records, the form in which keys and values leave a cluster and come back byte for byte.

As a JSON line: ``{"key": TEXT, "value": TEXT}``, with ``key_base64`` or ``value_base64`` in place of what is not UTF-8,
and ``ttl_seconds`` for a key that expires. The columns of a table have the same names.
"""

from __future__ import annotations

import base64
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import attrs

from shardraft.config import KEY_BYTES_STORED_MAX
from shardraft.errors import ShardraftError
from shardraft.reporting import shown

RECORD_CHARACTERS_MAX: Final = 32 << 20
"""A longer line or JSON value is no record: it would not fit a batch, however it is written."""
RECORD_PARTS_MAX: Final = 2_000_000
"""Elements of one JSON value, or cells and lines of one row. Each becomes an object in memory."""
_KEY_BYTES_REPORTED_MAX: Final = 1024
"""A longer key is reported by its line number, so that the list of failures stays small."""
NAMED_MAX: Final = 20
"""Of each kind of remark or failure so many are named on the terminal; all are counted."""
UNDECODABLE: Final = chr(0xDCFF)  # mypy 2.2 cannot cache a surrogate literal.
"""Stands in the text of a file for bytes that its encoding does not have."""


class Record(NamedTuple):
    """A key, and its value or why there is none."""

    key: bytes
    value: bytes | ShardraftError
    ttl_seconds: float | None = None


class BadRecord(NamedTuple):
    """Something in a file that is no record; what follows it is still read."""

    line: int
    reason: str


class UnreadableSource(Exception):
    """From here on it is not certain what the file says, so nothing more of it is read."""


def too_long(line: int) -> UnreadableSource:
    return UnreadableSource(f"line {line}: longer than the limit of {RECORD_CHARACTERS_MAX} characters")


class ImportWarnings:
    """What a person should know of an import or export although nothing failed: counted by kind, and named."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._names: dict[str, dict[bytes, None]] = {}
        self._truncated: set[str] = set()

    def add(self, kind: str, name: str | bytes, named_max: int = NAMED_MAX) -> None:
        self._counts[kind] += 1
        names = self._names.setdefault(kind, {})
        name = (name if isinstance(name, bytes) else name.encode(errors="replace"))[:KEY_BYTES_STORED_MAX]
        if len(names) < named_max:
            names[name] = None
        elif name not in names:
            self._truncated.add(kind)

    def lines(self) -> Iterator[str]:
        for kind, names in self._names.items():
            listed = ", ".join(map(shown, names))
            yield f"{kind} ({self._counts[kind]}): {listed}{', ...' if kind in self._truncated else ''}"


def fields_of(key: bytes, value: bytes | None = None) -> dict[str, str]:
    """The fields of a record; without a value there is no field for it."""
    fields = _field("key", key)
    return fields if value is None else fields | _field("value", value)


def _field(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def record_line(key: bytes, value: bytes | None = None, ttl_seconds: float | None = None) -> bytes:
    """One line, ended; equal records give equal bytes."""
    expiry = {} if ttl_seconds is None else {"ttl_seconds": ttl_seconds}
    return json.dumps({**fields_of(key, value), **expiry}, ensure_ascii=False).encode() + b"\n"


def plain_name(name: str) -> str:
    """The name of a field or column, whatever its case and spacing."""
    return name.lstrip("\ufeff").strip().lower().replace(" ", "_").replace("-", "_")


def field_roles(key: str = "key", value: str = "value", ttl: str = "ttl_seconds") -> dict[str, str]:
    """What the fields of a file stand for, by their plain names."""
    key, value = plain_name(key), plain_name(value)
    encoded = {f"{key}_base64": "key_base64", f"{value}_base64": "value_base64"}
    return {**encoded, plain_name(ttl): "ttl_seconds", key: "key", value: "value"}


@attrs.define
class FileReading:
    """How one file is to be read, and what was found out on the way."""

    roles: Mapping[str, str] = attrs.field(factory=field_roles)
    encoding: str | None = None
    quoting: str | None = None
    taken_for: str = ""
    remarks: ImportWarnings = attrs.field(factory=ImportWarnings)
    format: str | None = None
    """``--format``: "records", "object" or "env"."""
    values: str | None = None
    """``--values``: "plain" or "base64"."""
    origin: str = ""
    """Set once the file is recognized as coming from etcd or Consul."""
    has_plain_values: bool = False
    """Whether a record had the field names of etcd or Consul, but was not base64."""

    @property
    def has_custom_fields(self) -> bool:
        return self.roles.get("key") != "key" or self.roles.get("value") != "value"


def record_of(fields: Mapping[str, str]) -> Record:
    """The record with these fields; raises ``ValueError`` with what is wrong with it."""
    key, value = _data(fields, "key"), _data(fields, "value")
    if len(key) > _KEY_BYTES_REPORTED_MAX:
        raise ValueError(f"a key of {len(key)} bytes exceeds the limit of {KEY_BYTES_STORED_MAX}")
    ttl = fields.get("ttl_seconds", "").strip()
    if ttl and not (re.fullmatch(r"\d+(\.\d+)?([eE][-+]?\d+)?", ttl) and float(ttl) > 0):
        raise ValueError(f"ttl_seconds must be a number above 0, such as 3600 or 1.5, not {ttl[:40]!r}")
    return Record(key, value, float(ttl) if ttl else None)


def _data(fields: Mapping[str, str], name: str) -> bytes:
    text, encoded = fields.get(name), fields.get(f"{name}_base64")
    if (text is None) == (encoded is None):
        raise ValueError(f"a record needs either {name} or {name}_base64")
    try:
        return base64.b64decode(encoded or "", validate=True) if text is None else text.encode()
    except ValueError:
        if UNDECODABLE in (text or ""):
            raise ValueError(
                f"the {name} cannot be decoded: save the file as UTF-8, or pass --encoding, such as cp1252 (Windows), "
                "mac_roman (Mac) or cp850 (DOS)"
            ) from None
        raise ValueError(f"{name} is not {'text' if encoded is None else 'base64'}") from None
