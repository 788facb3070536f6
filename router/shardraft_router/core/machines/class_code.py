"""Reads the bytecode of the application's class, to learn which attributes its commands may use."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cached_property, partial, partialmethod, singledispatchmethod
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from zlib import crc32

from shardraft_router.core.machines.values import IMMUTABLE_SCALARS

_LIFECYCLE_METHODS: Final = frozenset({"__init__", "snapshot", "restore"})
_COMPUTED_ACCESS: Final = frozenset({"getattr", "vars", "globals", "attrgetter", "methodcaller", "__dict__"})
_STANDARD_LIBRARY: Final = (inspect.unwrap.__code__.co_filename.removesuffix("inspect.py"), "<frozen ")


class AttributeUse:
    """The attributes that the commands of ``cls`` may use, directly or through the application's other functions.

    In doubt an attribute counts as used, because a needless warning does less harm than a snapshot that loses state.
    """

    def __init__(self, cls: type[Any], commands: Collection[Any]) -> None:
        self._packages = {_package(each.__module__) for each in (*cls.__mro__, *commands)}
        self._visited: dict[int, Any] = {}
        self._namespaces: list[Any] = []
        self._codes: list[CodeType] = []
        self._names = set(_LIFECYCLE_METHODS)
        self._globals: set[int] = set()
        self._follow([cls, *commands])
        own = [each for each in _methods_of(cls) if each.__name__ in _LIFECYCLE_METHODS and each not in commands]
        lifecycle = {each.__code__ for each in own}
        codes = [code for code in self._codes if code not in lifecycle]
        if any(_LIFECYCLE_METHODS.intersection(code.co_names) - {code.co_name} for code in codes):
            codes = self._codes  # For example, a command resets the state by calling ``__init__``.
        self._command_names = {name for code in codes for name in code.co_names}
        self._is_unknown = bool(_COMPUTED_ACCESS & self._command_names or _operands(codes, "IMPORT_NAME"))
        self.assigned = _assigned_in(codes)

    def by_commands(self, name: str, value: object) -> bool:
        return self._is_unknown or name in self._command_names or id(value) in self._globals

    def by_machine(self, name: str, value: object) -> bool:
        """Returns whether a command, ``__init__``, ``snapshot()`` or ``restore()`` may use the attribute."""
        return name in self._names or bool(_COMPUTED_ACCESS & self._names) or self.by_commands(name, value)

    def _follow(self, pending: list[Any]) -> None:
        while pending:
            while pending:
                if id(value := pending.pop()) not in self._visited:
                    self._visited[id(value)] = value
                    pending += self._visit(value)
            # The bytecode does not say to which object a name belongs, so it is looked up in every class and module.
            members = (each.get(name) for each in self._namespaces for name in self._names if name in each)
            pending = [each for each in members if id(each) not in self._visited]

    def _visit(self, value: Any) -> list[Any]:
        """Record ``value``, and return the objects whose code may run when it is used."""
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy.
        if kind is FunctionType:
            return self._visit_function(value)
        if kind is ModuleType:
            self._namespaces.append(vars(value))
            return []
        if issubclass(kind, type):
            self._namespaces.append(members := dict(vars(value)))
            operators = [each for name, each in members.items() if name.startswith("__") and callable(each)]
            return [*value.__bases__, *operators]
        if kind in (dict, list, tuple):
            return list(filter(callable, value.values() if kind is dict else value))
        if issubclass(kind, property):
            return [value.fget, value.fset, value.fdel]
        if kind in (classmethod, staticmethod, MethodType):
            return [value.__func__]
        if kind in (cached_property, partial, partialmethod):
            return [value.func]
        if kind is singledispatchmethod:
            return list(value.dispatcher.registry.values())
        return [kind, inspect.getattr_static(value, "__wrapped__", None)]

    def _visit_function(self, function: FunctionType) -> list[Any]:
        found = [vars(function).get("__wrapped__")]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable is not assigned yet.
                found.append(cell.cell_contents)
        path, variables = function.__code__.co_filename, function.__globals__
        if "-packages" in path:
            is_application = _package(variables.get("__name__")) in self._packages
        else:
            is_application = not path.startswith(_STANDARD_LIBRARY)
        if is_application:
            codes = _code_of([function])
            self._codes += codes
            self._names.update(name for code in codes for name in code.co_names)
            found += map(variables.get, _operands(codes, "LOAD_GLOBAL"))
            self._globals.update(map(id, found))
        return found


def assigned_attributes(cls: type[Any]) -> set[str] | None:
    """Return the attributes that the methods of ``cls`` assign, or None if they compute names with ``setattr``."""
    codes = _code_of(_methods_of(cls))
    return None if any("setattr" in code.co_names for code in codes) else _assigned_in(codes)


def fingerprint(cls: type[Any], declarations: list[Any]) -> int:
    """Return a hash of ``declarations``, and of the methods of ``cls`` and its tuples of names."""
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    static = [each.__func__ for each in members if type(each) in (classmethod, staticmethod)]
    fields = [sorted(each) for each in members if type(each) is tuple and all(type(name) is str for name in each)]
    methods = [
        [code.co_code, code.co_names, list(filter(_has_stable_text, code.co_consts))]
        for code in _code_of(_methods_of(cls) + static)
    ]
    return crc32(ascii([declarations, fields, methods]).encode())


def _assigned_in(codes: list[CodeType]) -> set[str]:
    return _operands(codes, "STORE_ATTR")


def _methods_of(cls: type[Any]) -> list[Any]:
    return [member for base in cls.__mro__ for member in vars(base).values() if inspect.isfunction(member)]


def _code_of(methods: Iterable[Any]) -> list[CodeType]:
    """Return the code of ``methods``, of the functions that they wrap, and of the functions that they define."""
    functions = [each for method in methods for each in dict.fromkeys((method, inspect.unwrap(method)))]
    pending = [getattr(each, "__code__", None) for each in functions]
    codes = []
    while pending:
        if inspect.iscode(code := pending.pop()):
            codes.append(code)
            pending += code.co_consts
    return codes


def _operands(codes: list[CodeType], operation: str) -> set[str]:
    return {each.argval for code in codes for each in dis.get_instructions(code) if each.opname == operation}


def _has_stable_text(constant: Any) -> bool:
    """Returns whether the text of ``constant`` is the same in every process, unlike that of a set or of code."""
    return all(map(_has_stable_text, constant)) if type(constant) is tuple else type(constant) in IMMUTABLE_SCALARS


def _package(module: str | None) -> str:
    return (module or "").partition(".")[0]
