"""Encodes Python values as JSON. Pickle is not used, because it would let any writer run code in every reader.

Types that JSON lacks or changes become an object with a single ``$tag`` key, so every value keeps its exact type.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Any, Final

NESTING_MAX: Final = 64
"""Deeper values are refused. Otherwise decoding could overflow the stack in some processes but not in others."""
IMMUTABLE_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})

_DECIMAL_BITS_MAX: Final = 1024
"""Longer integers are stored in hexadecimal, because each process has its own limit on decimal digits."""
_UNCHANGED: Final = frozenset({type(None), bool, float, str})
_TAGS: Final[dict[str, Callable[[Any], object]]] = {
    "$tuple": tuple,
    "$set": set,
    "$frozenset": frozenset,
    "$dict": dict,
    "$bytes": b64decode,
    "$int": lambda text: int(text, 16),
}


def is_tag(key: str) -> bool:
    return key in _TAGS


def _untag(value: dict[str, Any]) -> object:
    if len(value) == 1:
        ((tag, content),) = value.items()
        if tag in _TAGS:
            return _TAGS[tag](content)
    return value


to_json: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
"""Encodes a packed value as ASCII text."""
from_json: Final = json.JSONDecoder(object_hook=_untag).decode
"""Decodes the text from ``to_json`` into the original, unpacked value."""


def pack(value: Any, seen: set[int] | None = None, depth: int = 0) -> Any:
    """Return a copy of ``value`` that uses only JSON types. Raises TypeError for a value that cannot be encoded.

    With ``seen``, a mutable container that is referenced twice is refused too.
    """
    kind = type(value)
    if kind in _UNCHANGED:
        return value
    if kind is int:
        return value if value.bit_length() <= _DECIMAL_BITS_MAX else {"$int": hex(value)}
    if kind is bytes:
        return {"$bytes": b64encode(value).decode()}
    if depth == NESTING_MAX:
        raise TypeError(f"the value contains itself or is nested more than {NESTING_MAX} levels deep")
    if seen is not None and kind in (list, dict, set):
        if id(value) in seen:
            raise TypeError(f"one {kind.__name__} is referenced from two places, and would be restored as two")
        seen.add(id(value))
    depth += 1
    if kind is dict:
        if set(map(type, value)) <= {str} and not (len(value) == 1 and next(iter(value)) in _TAGS):
            return {key: pack(item, seen, depth) for key, item in value.items()}
        return {"$dict": [[pack(key, seen, depth), pack(item, seen, depth)] for key, item in value.items()]}
    if kind not in (list, tuple, set, frozenset):
        raise TypeError(f"{kind.__name__} is not one of None, bool, int, float, str, bytes, list, tuple, set and dict")
    items = [pack(item, seen, depth) for item in value]
    if kind is list:
        return items
    return {f"${kind.__name__}": items if kind is tuple else sorted(items, key=to_json)}


def encode_state(value: Any, seen: set[int] | None = None) -> str:
    """Return ``to_json(pack(value, seen))``, skipping ``pack`` where possible, because every local copy pauses for
    this.
    """
    return to_json(value if _is_plain_json(value, set() if seen is None else seen) else pack(value, seen))


def decode_state(text: str) -> Any:
    """Return ``from_json(text)``, without a Python call for each dictionary if the text has no tags."""
    return from_json(text) if '{"$' in text else json.loads(text)


def _is_plain_json(value: Any, seen: set[int]) -> bool:
    """Returns whether ``pack`` would accept the value and change nothing. If so, its containers are added to ``seen``.

    It checks a whole level of nesting at a time, which needs no Python call per item.
    """
    level, found = [value], set[int]()
    for _ in range(NESTING_MAX):
        kinds = set(map(type, level))
        if not kinds <= _UNCHANGED | {int, list, dict}:
            return False
        integers = [item for item in level if type(item) is int] if int in kinds else []
        lists = [item for item in level if type(item) is list] if list in kinds else []
        dicts = [item for item in level if type(item) is dict] if dict in kinds else []
        keys = list(chain.from_iterable(dicts))
        expected = len(found) + len(lists) + len(dicts)
        found.update(map(id, lists), map(id, dicts))
        if (
            len(found) != expected
            or max(map(int.bit_length, integers), default=0) > _DECIMAL_BITS_MAX
            or not set(map(type, keys)) <= {str}
            or not frozenset(_TAGS).isdisjoint(keys)
        ):
            return False
        level = [*chain.from_iterable(lists), *chain.from_iterable(map(dict.values, dicts))]
        if not level and seen.isdisjoint(found):
            seen.update(found)
            return True
    return False


def unpack(packed: Any) -> Any:
    return packed if type(packed) in IMMUTABLE_SCALARS else from_json(to_json(packed))


def pack_exception(error: Exception) -> list[Any]:
    """Return the class name, module, arguments and attributes of ``error``, as far as they can be encoded."""
    arguments, attributes = [], {}
    with suppress(Exception):  # Even ``__str__`` may raise.
        try:
            arguments = pack(list(error.args))
        except TypeError:
            arguments = [str(error)]
    for name, value in vars(error).items():
        with suppress(TypeError):
            attributes[name] = pack(value)
    return [type(error).__qualname__, type(error).__module__, arguments, attributes]


def unpack_exception(packed: list[Any]) -> Exception:
    """Rebuild an exception from ``pack_exception``, or return a RuntimeError if that is not possible.

    Stored data must not run code, so this imports nothing and calls only built-in constructors.
    """
    name, module, arguments, attributes = unpack(packed)
    kinds = [Exception]
    while kinds:
        kind = kinds.pop()
        if (kind.__qualname__, kind.__module__) == (name, module):
            base: type[Exception] = next(each for each in kind.__mro__ if each.__module__ == "builtins")
            with suppress(TypeError):
                error = base.__new__(kind, *arguments)
                base.__init__(error, *arguments)
                vars(error).update(attributes)
                return error
        kinds += type.__subclasses__(kind)
    return RuntimeError(f"the command raised {module}.{name}{tuple(arguments)}")
