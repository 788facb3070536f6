"""Compares an application's object with a restored one, to find state that a snapshot would lose."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any, Final

from shardraft_router.core.machines.values import IMMUTABLE_SCALARS

_SHARED: Final = "an object that it shares with another part of the state is restored as two, or two as one"


class Comparison:
    """Compares the parts of two instances: their types, their values, and which mutable objects they share.

    ``==`` is not enough: it ignores sharing, and most classes do not define it.
    """

    def __init__(self, original: object, restored: object) -> None:
        self._restored_for: dict[int, object] = {id(original): restored}
        self._original_for: dict[int, object] = {id(restored): original}
        self._visited: dict[tuple[int, int], object] = {(id(original), id(restored)): None}
        """The pairs that were compared, by id. The values keep temporary objects alive, so that no id is reused."""

    def difference(self, original: Any, restored: Any) -> str:
        """Return how two corresponding parts differ, or "" if they do not."""
        pairs = [(original, restored)]
        while pairs:
            left, right = pair = pairs.pop()
            kind = type(left)
            if kind is not type(right):
                return f"a value of type {kind.__name__} is restored as {type(right).__name__}"
            if kind in IMMUTABLE_SCALARS:
                if left != right and (left == left or right == right):  # NaN differs from itself.
                    return f"a value of type {kind.__name__} is restored as another value"
            elif left is not right and (id(left), id(right)) not in self._visited:
                self._visited[id(left), id(right)] = pair
                if _is_mutable(kind) and not self._match(left, right):
                    return _SHARED
                parts = _corresponding_parts(left, right)
                if parts is None:
                    return f"a value of type {kind.__name__} is restored with other contents"
                pairs += parts
        return ""

    def _match(self, left: object, right: object) -> bool:
        """Pair two objects. Returns False if either is already paired with another."""
        return (
            self._restored_for.setdefault(id(left), right) is right
            and self._original_for.setdefault(id(right), left) is left
        )


def _is_mutable(kind: Any) -> bool:
    # By convention, only immutable types hash by value.
    return kind.__hash__ in (None, object.__hash__)


def _corresponding_parts(left: Any, right: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the pairs of parts of two objects of one type, or None if their parts do not correspond."""
    if type(left) in (list, tuple):
        return zip(left, right, strict=True) if len(left) == len(right) else None
    if type(left) is dict:
        if left.keys() == right.keys():
            return [(value, right[key]) for key, value in left.items()]
        return [(list(left.items()), list(right.items()))]  # Keys that hash by identity correspond by position.
    if isinstance(left, set | frozenset):
        # Members that hash by identity have no order by which to pair them, so they are only counted.
        is_equal = len(left) == len(right) and all(_is_mutable(type(each)) for each in left ^ right)
        return [] if is_equal else None
    return [(_contents(left), _contents(right))]


def _contents(value: Any) -> object:
    """Return the contents of any object, as the copy protocol describes them. None for a function, a lock or a file."""
    try:
        reduced = value.__reduce_ex__(4)
    except Exception:
        return None
    if isinstance(reduced, str):
        return reduced
    _, arguments, state, items, entries = (*reduced, None, None, None)[:5]
    is_unordered = isinstance(value, Mapping) and not isinstance(value, OrderedDict)
    return arguments, state, list(items or ()), (dict if is_unordered else list)(entries or ())
