"""The program's class: its commands, and how an instance is saved and restored."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final, TypeVar
from zlib import crc32

from shardraft.errors import InvalidArgument
from shardraft_router.core.machines.values import encode_state, from_json, pack, to_json

Method = TypeVar("Method", bound=Callable[..., Any])

CALL_ID_CHARACTERS_MAX: Final = 256
_MARK: Final = "_shardraft_command"


def command(method: Method) -> Method:
    """Mark a method as a command for ``Machine.do``. It must depend only on the object's state and its arguments."""
    deferred = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if not inspect.isfunction(method) or any(test(method) for test in deferred):
        raise TypeError(f"a command must be a plain method, without async or yield: {method!r}")
    setattr(method, _MARK, True)
    return method


class Definition:
    """A class that can be replicated. Raises TypeError for one that cannot."""

    def __init__(self, cls: type[Any]) -> None:
        if not isinstance(cls, type):
            raise TypeError(f"a machine needs a class, not an instance of {type(cls).__name__}")
        self.cls = cls
        members = [item for base in cls.__mro__ for item in vars(base).items() if inspect.isfunction(item[1])]
        self.commands = {name: getattr(cls, name) for name, member in members if hasattr(member, _MARK)}
        self._names = {member: name for name, member in members if name in self.commands}
        self.version = getattr(cls, "snapshot_version", 1)
        hooks = [callable(getattr(cls, name, None)) and name not in self.commands for name in ("snapshot", "restore")]
        self._has_hooks = all(hooks)
        if not self.commands:
            raise TypeError(f"{cls.__name__} has no commands: mark the methods that change it with @command")
        if any(hooks) and not self._has_hooks:
            raise TypeError(f"{cls.__name__} must define both snapshot() and restore(), or neither")
        if type(self.version) is not int or self.version < 1:
            raise TypeError(f"{cls.__name__}.snapshot_version must be a positive int")
        if not self._has_hooks and issubclass(cls, dict | list | set | bytearray):
            raise TypeError(f"{cls.__name__} has state outside its attributes: define snapshot() and restore()")
        self.check_round_trip(self.save(cls())[0])

    def encode_command(self, method: Any, arguments: tuple[Any, ...], call_id: str | None) -> str:
        name, owner = self._names.get(method), self.cls.__name__
        if name is None:
            given = getattr(method, "__qualname__", method)
            example = f"{owner}.{next(iter(self.commands))}"
            raise TypeError(f"{given!r} is not a command of {owner}: pass a method with @command, such as {example}")
        if call_id is not None:
            if not isinstance(call_id, str):
                raise TypeError(f"call_id must be a str, not {type(call_id).__name__}")
            if not 0 < len(call_id) <= CALL_ID_CHARACTERS_MAX:
                raise InvalidArgument(f"call_id must have 1 to {CALL_ID_CHARACTERS_MAX} characters")
        try:
            return to_json([name, call_id, *map(pack, arguments)])
        except TypeError as error:
            raise TypeError(f"an argument of {owner}.{name} cannot be encoded: {error}") from None

    def check_query(self, function: Any) -> None:
        if hasattr(function, _MARK):
            raise TypeError(f"{function.__qualname__} is a command and would change only this copy: pass it to do()")

    def save(self, instance: Any) -> tuple[str, dict[str, int]]:
        """Return the state as JSON, and a hash of each attribute.

        The hashes detect divergence between local copies. They are per attribute so that copies can be compared even if
        their versions of the class have different attributes.
        """
        if self._has_hooks:
            data = instance.snapshot()
            try:
                text = encode_state(data)
            except TypeError as error:
                raise TypeError(f"the result of {self.cls.__name__}.snapshot() cannot be encoded: {error}") from None
            return text, {"snapshot()": crc32(text.encode())}
        parts = {}
        seen: set[int] = set()
        for name, value in _attributes(instance).items():
            try:
                parts[name] = encode_state(value, seen)
            except TypeError as error:
                remedy = "define snapshot() and restore() to convert it"
                raise TypeError(f"{self.cls.__name__}.{name} cannot be encoded: {error}; {remedy}") from None
        text = ",".join(f"{to_json(name)}:{part}" for name, part in parts.items())
        return f"{{{text}}}", {name: crc32(part.encode()) for name, part in parts.items()}

    def restore(self, text: str) -> Any:
        instance, data = self.cls(), from_json(text)
        if self._has_hooks:
            instance.restore(data)
        else:
            for name, value in data.items():
                object.__setattr__(instance, name, value)
        return instance

    def check_round_trip(self, text: str) -> None:
        """Raise TypeError if ``restore`` does not reproduce the saved state ``text``.

        The log before a snapshot is deleted, so a faulty ``restore`` must be detected before the snapshot is stored.
        """
        if self._has_hooks and self.save(self.restore(text))[0] != text:
            raise TypeError(f"{self.cls.__name__}.restore() does not reproduce the state that snapshot() returned")


def _attributes(instance: object) -> dict[str, Any]:
    state: Any = object.__getstate__(instance)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    return {**(in_dict or {}), **(in_slots or {})}
