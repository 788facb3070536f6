"""Finds state in the attributes of a class, such as ``names = {}``, which all instances in a process share."""

from __future__ import annotations

import pickle
from collections.abc import Collection, Iterator, MutableMapping, MutableSequence
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from re import Pattern
from struct import Struct
from typing import Any, Final

from shardraft_router.core.machines.class_code import AttributeUse
from shardraft_router.core.machines.comparison import Comparison

_INITIAL_VALUES: Final = "__shardraft_initial_values__"
"""The attribute in which a class keeps the values that it had when this process first used it for a machine.

They must last as long as the class, because a machine that is opened later finds the values already changed.
"""
COPIED_BYTES_MAX: Final = 32 << 10
"""A value with a longer pickle is *large*, and is kept as that pickle."""


class _Pickled(bytes):
    """A large initial value. Pickling and comparing bytes is much faster than copying and comparing objects."""


class ClassAttributes:
    """The containers of ``cls`` and the attributes that its methods assign, except ``excluded``."""

    def __init__(self, cls: type[Any], excluded: Collection[str], use: AttributeUse) -> None:
        self._cls = cls
        self._use = use
        self._initial: dict[str, Any] = {}
        self.used_by_commands: set[str] = set()
        """The other containers are defaults, which ``__init__`` copies or shares with the instance."""
        for name in dict.fromkeys(name for base in cls.__mro__ for name in vars(base)):
            if name.startswith("__") or name in excluded:
                continue
            owner, value = self._owner(name), self.value_of(name)
            if name not in use.only_in_init:
                self.used_by_commands.add(name)
            known = vars(owner).get(_INITIAL_VALUES, {})
            if name in known:
                self._initial[name] = known[name]
            elif (name in use.assigned or _is_container(value)) and not hasattr(type(value), "__get__"):
                pickled = _pickle_of(value)
                self._initial[name] = _Pickled(pickled) if len(pickled) > COPIED_BYTES_MAX else _copy_of(value)
                with suppress(TypeError):  # A built-in class cannot be modified.
                    type.__setattr__(owner, _INITIAL_VALUES, known | {name: self._initial[name]})

    def value_of(self, name: str) -> Any:
        return vars(self._owner(name)).get(name)

    def changed(self, *, skips_large: bool = False) -> list[str]:
        """Return the names of the attributes that no longer have their initial values."""
        names = [name for name, initial in self._initial.items() if not (skips_large and type(initial) is _Pickled)]
        return list(filter(self._has_changed, names))

    def _has_changed(self, name: str) -> bool:
        value, initial = self.value_of(name), self._initial[name]
        if type(initial) is _Pickled:  # Equal values can have different pickles, for example with cached properties.
            return _pickle_of(value) != initial and differ(value, _copy_of(initial))
        return not self._is_lazy_constant(name) and differ(value, initial)

    def lazy_constants(self) -> list[str]:
        """Return the attributes that seem to be constants, set on first use. A flag can look the same."""
        return list(filter(self._is_lazy_constant, self._initial))

    def _is_lazy_constant(self, name: str) -> bool:
        is_compiled = self._initial[name] is None and type(self.value_of(name)) in (Pattern, Struct)
        return is_compiled and self._use.is_lazily_assigned(name)

    def unknown_to_hooks(self, names: Collection[str]) -> list[str]:
        """Return those ``names`` that no restore reproduces. Resetting them would only hide them from other threads."""
        return [name for name in names if not self._use.is_named_by_hooks(name)]

    @contextmanager
    def as_in_a_new_process(self, names: Collection[str]) -> Iterator[None]:
        """Give the attributes ``names`` their initial values during the block.

        Otherwise a restored instance would share them with the original, and so would seem to have been restored.
        """
        current = [(self._owner(name), name, self.value_of(name)) for name in names]
        try:
            for owner, name, _ in current:
                type.__setattr__(owner, name, _copy_of(self._initial[name]))
            yield
        finally:
            for owner, name, value in current:
                type.__setattr__(owner, name, value)
                if self._owner(name) is not owner:  # ``restore()`` has assigned it in a subclass.
                    type.__delattr__(self._owner(name), name)

    def _owner(self, name: str) -> type[Any]:
        return next((base for base in self._cls.__mro__ if name in vars(base)), self._cls)


def differ(left: object, right: object) -> bool:
    try:
        return bool(Comparison(object(), object(), ignores_cached_properties=True).difference(left, right))
    except Exception:  # For example, another thread is changing the container.
        return True


def _is_container(value: Any) -> bool:
    # Types without a hash are mutable values, such as sets and dataclasses. Loggers, locks and clients have a hash.
    kind: Any = type(value)
    return issubclass(kind, tuple | MutableMapping | MutableSequence) or kind.__hash__ is None


def _pickle_of(value: Any) -> bytes:
    with suppress(Exception):
        return pickle.dumps(value)
    return b""


def _copy_of(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Return a deep copy, which shares the parts that cannot be copied, such as modules and locks."""
    with suppress(Exception):
        if type(value) is _Pickled:
            return pickle.loads(value)
        if not differ(value, copied := deepcopy(value)):
            return copied
    if id(value) not in parents and isinstance(value, MutableMapping | MutableSequence):
        with suppress(Exception):
            copied = copy(value)
            if isinstance(value, dict | list):
                for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                    copied[key] = _copy_of(item, (*parents, id(value)))
            return copy(value) if differ(value, copied) else copied
    return value
