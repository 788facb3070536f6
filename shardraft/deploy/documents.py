"""Stores an attrs class as a versioned JSON document that people can read and edit."""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path
from types import UnionType
from typing import Any, Final, TypeVar, cast, get_args, get_origin, get_type_hints

import attrs

from shardraft.errors import InvalidArgument

Document = TypeVar("Document")

OPTIONAL: Final = {"is_optional": True}
"""The metadata of a field that is omitted while it has its default, so that adding the field changes no stored file."""
_KINDS: Final = {str: "a string", int: "a whole number", float: "a number", bool: "true or false"}


def encode_document(document: attrs.AttrsInstance, version: int, omitted: Collection[str] = ()) -> bytes:
    stored = attrs.asdict(document, filter=lambda field, value: field.metadata != OPTIONAL or value != field.default)
    fields = {name: value for name, value in stored.items() if name not in omitted}
    return (json.dumps({"format": version, **fields}, indent=2) + "\n").encode()


def read_document(path: Path, kind: type[Document], version: int) -> Document:
    """Read an instance of ``kind``. Raises ``OSError``, or ``InvalidArgument`` with the path and the cause."""
    try:
        fields = json.loads(path.read_bytes(), object_pairs_hook=_unique_fields)
        if not isinstance(fields, dict) or "format" not in fields:
            raise ValueError('the field "format" is missing')
        if (found := fields.pop("format")) != version:
            raise ValueError(f"its format is {found!r}, and this version of shardraft reads only format {version}")
        return cast("Document", _decode(fields, kind, "the file"))
    except (json.JSONDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"{path} is not valid JSON: {error}") from None
    except ValueError as error:
        raise InvalidArgument(f"{path}: {error}") from None


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"the field {name!r} appears twice")
        fields[name] = value
    return fields


def _decode(value: object, kind: Any, label: str) -> object:
    if get_origin(kind) is UnionType:  # A field is None only if the document omits it.
        kind = get_args(kind)[0]
    if get_origin(kind) is tuple:
        if not isinstance(value, list):
            raise ValueError(f"{label} must be a list")
        return tuple(_decode(each, get_args(kind)[0], f"each item of {label}") for each in value)
    if attrs.has(kind):
        return _decode_fields(value, kind, label)
    if type(value) is not kind and (type(value), kind) != (int, float):
        raise ValueError(f"{label} must be {_KINDS[kind]}, not {json.dumps(value)[:60]}")
    return value


def _decode_fields(value: object, kind: Any, label: str) -> object:
    if not isinstance(value, dict):
        raise ValueError(f"{label} must be an object")
    kinds = get_type_hints(kind)
    # An unknown field is probably misspelled, and the next write would drop it.
    if unknown := [name for name in value if name not in kinds]:
        raise ValueError(f"the field {unknown[0]!r} is unknown")
    for field in attrs.fields(kind):
        if field.default is attrs.NOTHING and field.name not in value:
            raise ValueError(f'{label} needs the field "{field.name}"')
    return kind(**{name: _decode(each, kinds[name], f'"{name}"') for name, each in value.items()})
