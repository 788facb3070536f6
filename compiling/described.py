"""What attrs would know of a value that is compiled; copied into a compiled tree as ``shardraft._described``.

``attrs.fields``, ``attrs.evolve``, ``attrs.asdict`` and ``attrs.has`` work on such a value as on any other, and so do
``copy``, ``pickle`` and ``match``.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import attrs

Member: TypeAlias = "tuple[str, Any, Any, bool, bool]"
"""A field's name, its annotation as text, its default, whether ``__init__`` takes it, and whether by name only."""

MADE: Final[Any] = object()
"""The default of a field that is made anew for each value; ``__init__`` then takes ``None`` for it."""


def describe(kind: Any, source: str, namespace: dict[str, Any], is_frozen: bool) -> None:
    """Register the fields of a native class with attrs, copy and pickle.

    ``source`` is a generated list of members. It is evaluated here because compiling such lists to C is slow.
    """
    members: list[Member] = eval(source, dict(namespace, _MADE=MADE, attrs=attrs))
    fields = {
        name: attrs.field(default=None if default is MADE else default, init=init, kw_only=kw_only, type=annotation)
        for name, annotation, default, init, kw_only in members
    }
    described: Any = attrs.make_class(kind.__name__, fields)
    kind.__attrs_attrs__ = described.__attrs_attrs__
    kind.__match_args__ = described.__match_args__  # type: ignore[misc]
    kind.__reduce__ = _reduce
    if is_frozen:
        _freeze(kind, {name for name, _, _, init, _ in members if init})


def _freeze(kind: Any, names: set[str]) -> None:
    """mypyc 2.2 does not enforce ``Final`` at run time. Compiled code sets fields directly, and bypasses this."""

    def set_once(value: object, name: str, new: object) -> None:
        if name in names and hasattr(value, name):
            raise attrs.exceptions.FrozenInstanceError
        object.__setattr__(value, name, new)

    kind.__setattr__ = set_once


def represent(value: object, name: str, fields: str) -> str:
    """The ``repr`` of a value, which is not worth compiling for each class."""
    return f"{name}({', '.join(f'{field}={getattr(value, field)!r}' for field in fields.split())})"


def make(kind: Any, arguments: dict[str, Any]) -> Any:
    """A value from what its ``__init__`` takes: native classes make none without it."""
    return kind(**arguments)


def _reduce(value: Any) -> tuple[Any, ...]:
    arguments, others = {}, {}
    for field in type(value).__attrs_attrs__:
        if field.init:
            arguments[field.name.lstrip("_")] = getattr(value, field.name)
        else:
            others[field.name] = getattr(value, field.name)
    made = make, (type(value), arguments)
    return (*made, (None, others)) if others else made
