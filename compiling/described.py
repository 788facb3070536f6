"""Run-time support for attrs classes that ``values`` has rewritten as plain classes.

This file is copied into a compiled tree as ``shardraft._described``. It makes ``attrs.fields``, ``attrs.evolve``,
``attrs.asdict``, ``attrs.has``, ``copy``, ``pickle`` and ``match`` work on the rewritten classes.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import attrs

Member: TypeAlias = "tuple[str, Any, Any, bool, bool]"
"""A field: its name, its annotation as text, its default, whether ``__init__`` takes it, and if it is keyword-only."""

FROM_FACTORY: Final[Any] = object()
"""Marks a field whose default comes from a factory. Its parameter in ``__init__`` defaults to None."""


def describe(kind: Any, source: str, namespace: dict[str, Any], is_frozen: bool) -> None:
    """Register the fields of a native class with attrs, copy and pickle.

    ``source`` is a generated list of members. It is evaluated here because compiling such lists to C is slow.
    """
    members: list[Member] = eval(source, dict(namespace, _MADE=FROM_FACTORY, attrs=attrs))
    fields = {
        name: attrs.field(
            default=None if default is FROM_FACTORY else default, init=init, kw_only=kw_only, type=annotation
        )
        for name, annotation, default, init, kw_only in members
    }
    described: Any = attrs.make_class(kind.__name__, fields)
    kind.__attrs_attrs__ = described.__attrs_attrs__
    kind.__match_args__ = described.__match_args__  # type: ignore[misc]
    kind.__reduce__ = _reduce
    if is_frozen:
        _freeze(kind, {name for name, _, _, init, _ in members if init})


def _freeze(kind: Any, names: set[str]) -> None:
    """Make the fields ``names`` read-only once they are set, because mypyc 2.2 does not enforce ``Final`` at run time.

    Compiled code sets fields directly, and bypasses this check.
    """

    def set_once(value: object, name: str, new: object) -> None:
        if name in names and hasattr(value, name):
            raise attrs.exceptions.FrozenInstanceError
        object.__setattr__(value, name, new)

    kind.__setattr__ = set_once


def represent(value: object, name: str, fields: str) -> str:
    """Return the ``repr`` of an instance. All classes share this function, as a ``repr`` is not worth compiling."""
    return f"{name}({', '.join(f'{field}={getattr(value, field)!r}' for field in fields.split())})"


def make(kind: Any, arguments: dict[str, Any]) -> Any:
    """Construct an instance for ``pickle`` and ``copy``. A native class cannot be instantiated without ``__init__``."""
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
