"""Finds state in the attributes of a class, such as ``names = {}``, which all instances in a process share."""

from __future__ import annotations

from collections.abc import Collection, Iterator, MutableMapping, MutableSequence
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from typing import Any, Final

from shardraft_router.core.machines.class_code import AttributeUse
from shardraft_router.core.machines.comparison import Comparison

_INITIAL_VALUES: Final = "__shardraft_initial_values__"
"""The attribute in which a class keeps the values that it had when this process first used it for a machine.

They must last as long as the class, because a machine that is opened later finds the values already changed.
"""


class ClassAttributes:
    """The containers of ``cls`` and the attributes that its methods assign, except ``excluded``."""

    def __init__(self, cls: type[Any], excluded: Collection[str], use: AttributeUse) -> None:
        self._cls = cls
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
                self._initial[name] = _copy_of(value)
                with suppress(TypeError):  # A built-in class cannot be modified.
                    type.__setattr__(owner, _INITIAL_VALUES, known | {name: self._initial[name]})

    def value_of(self, name: str) -> Any:
        return vars(self._owner(name)).get(name)

    def changed(self) -> list[str]:
        """Return the names of the attributes that no longer have their initial values."""
        return [name for name, initial in self._initial.items() if differ(self.value_of(name), initial)]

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


def _copy_of(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Return a deep copy, which shares the parts that cannot be copied, such as modules and locks."""
    with suppress(Exception):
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
