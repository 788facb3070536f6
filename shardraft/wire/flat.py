"""Codecs derived from the schema, for requests and replies without nested structs."""

from __future__ import annotations

from typing import Any, Final

import attrs

from shardraft.octets.plain import ITEMS_MAX
from shardraft.wire.schema import load

_FIXED_WORDS: Final = 24


class FlatCodec:
    """Converts between ``value_class`` and the union member ``name`` of the struct ``root`` (Request or Reply).

    An attribute maps to the field with the same name in camel case, in the root struct or else in the member's struct.
    A member that is not a struct holds the one remaining attribute, or none if it is Void. Fields may be numbers,
    booleans, text, bytes, or lists of these.
    """

    def __init__(self, root: str, name: str, value_class: Any) -> None:
        self._root: Any = getattr(load("client"), root)
        self._name = name
        self._class = value_class
        schema = self._root.schema
        member = schema.fields[name]
        self._member_type = _type_of(member)
        self._fields: list[tuple[str, str, bool, bool]] = []
        """Per attribute: its name, its schema field, whether that is in the member's struct, and whether it is a
        list.
        """
        for attribute in attrs.fields(value_class):
            field = _camel_case(attribute.name)
            if field in schema.non_union_fields:
                self._fields.append((attribute.name, field, False, False))
            elif self._member_type == "struct":
                self._fields.append((attribute.name, field, True, _type_of(member.schema.fields[field]) == "list"))
            else:
                self._fields.append((attribute.name, name, False, self._member_type == "list"))

    def encode(self, value: Any) -> bytes:
        """Encode ``value`` as one framed, single-segment message."""
        items: list[Any] = [getattr(value, each[0]) for each in self._fields]
        words = sum([_words_max(item) for item in items])
        message = self._root.new_message(_FIXED_WORDS + words)
        body = message.init(self._name) if self._member_type == "struct" else message
        if self._member_type == "void":
            setattr(message, self._name, None)
        for attribute, field, is_in_body, _ in self._fields:
            setattr(body if is_in_body else message, field, getattr(value, attribute))
        framed: bytes = message.to_bytes()
        return framed

    def decode(self, message: Any) -> Any:
        """Decode the value from the reader of a root struct. Raises one of ``schema.MALFORMED``."""
        body = getattr(message, self._name) if self._member_type == "struct" else message
        items: list[Any] = []
        for _, field, is_in_body, is_list in self._fields:
            item = getattr(body if is_in_body else message, field)
            if is_list and len(item) > ITEMS_MAX:
                raise ValueError("too many items")
            items.append(tuple(item) if is_list else item)
        return self._class(*items)


class FlatCodecs:
    """The codecs for the members of one root struct. Each is built on first use, to keep imports fast."""

    def __init__(self, root: str, classes: dict[str, type]) -> None:
        self._root = root
        self.classes = classes
        self._built: dict[str, FlatCodec] = {}

    def get(self, name: str) -> FlatCodec:
        if name not in self._built:
            self._built[name] = FlatCodec(self._root, name, self.classes[name])
        return self._built[name]


def _words_max(item: Any) -> int:
    if isinstance(item, (int, float)):
        return 2
    if isinstance(item, bytes):
        return 2 + len(item) // 8
    return 2 + (len(item) if isinstance(item, str) else sum([_words_max(each) for each in item]))


def _type_of(field: Any) -> str:
    return str(field.proto.slot.type.which())


def _camel_case(name: str) -> str:
    words = name.split("_")
    return words[0] + "".join([word.capitalize() for word in words[1:]])
