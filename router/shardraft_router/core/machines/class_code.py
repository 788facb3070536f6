"""Reads the bytecode of the application's class, to learn which attributes its commands may use."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Collection, Iterable, Iterator
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from zlib import crc32

from shardraft_router.core.machines.values import IMMUTABLE_SCALARS

_HOOKS: Final = {"__init__", "snapshot", "restore"}


class AttributeUse:
    """How the methods of ``cls`` and its ``commands`` name attributes.

    A command can reach an attribute that no method names, for example through a table of handlers. So the absence of a
    name proves nothing.
    """

    def __init__(self, cls: type[Any], commands: Collection[Any]) -> None:
        methods = [*_methods_of(cls), *_static_methods_of(cls)]
        initializers = _code_of(each for each in _methods_of(cls) if each.__name__ == "__init__")
        others = [code for code in _code_of(dict.fromkeys([*methods, *commands])) if code not in initializers]
        self.assigned = _assigned_in(others)
        self.only_in_init = _names_in(initializers) - _names_in(others)
        self._cls, self._commands, self._methods = cls, commands, methods
        self._initializers, self._others = initializers, others
        # Few classes need these two results, and computing them would double the time to open a machine.
        self._named_by_hooks: set[str] | None = None
        self._lazily_assigned: set[str] | None = None

    def is_named_by_hooks(self, name: str) -> bool:
        if self._named_by_hooks is None:
            self._named_by_hooks = self._find_named_by_hooks()
        return name in self._named_by_hooks

    def is_lazily_assigned(self, name: str) -> bool:
        if self._lazily_assigned is None:
            self._lazily_assigned = self._find_lazily_assigned()
        return name in self._lazily_assigned

    def _find_named_by_hooks(self) -> set[str]:
        cls = self._cls
        names = _names_reached_from(cls, _HOOKS)
        if not _hooks_may_hide_names(cls, self._methods):
            return names
        names = _names_reached_through_globals(self._methods, names)
        names = names | _attributes_as_strings(cls, names, _globals_named(self._methods, names))
        # Other threads use class methods, such as ``subscribe``, so those count only if an instance calls them.
        return names | _names_reached_from(cls, _names_in(_code_of([*_methods_of(cls), *self._commands])))

    def _find_lazily_assigned(self) -> set[str]:
        cls = self._cls
        fields = _assigned_in(self._initializers) | self.assigned.difference(*map(vars, cls.__mro__))
        static = _code_of(each for base in cls.__mro__ for each in vars(base).values() if type(each) is staticmethod)
        # A field may have its default in the class.
        fields |= {name for code in self._others for name in _eagerly_assigned_in(code, fields, code in static)}
        reached = {member: _names_reached_from(cls, {member}) for base in cls.__mro__ for member in vars(base)}
        # A method or property that reads a field may return state too.
        fields |= {member for member, names in reached.items() if fields & names}
        lazy = self.assigned.difference(*[_eagerly_assigned_in(code, fields, code in static) for code in self._others])
        for member, names in reached.items():
            # A method that only reads the attribute can see whether a command has set it, and that is state.
            if used := (names & lazy) - {member}:
                lazy -= used - _assigned_in(_code_of_members(cls, names))
        return lazy


def assigned_attributes(cls: type[Any]) -> set[str] | None:
    """Return the attributes that the methods of ``cls`` assign, or None if they compute names with ``setattr``."""
    codes = _code_of(_methods_of(cls))
    return None if any("setattr" in code.co_names for code in codes) else _assigned_in(codes)


def fingerprint(cls: type[Any], declarations: list[Any]) -> int:
    """Return a hash of ``declarations``, and of the methods of ``cls`` and its tuples of names."""
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    fields = [sorted(each) for each in members if type(each) is tuple and all(type(name) is str for name in each)]
    methods = [
        [code.co_code, code.co_names, list(filter(_has_stable_text, code.co_consts))]
        for code in _code_of(_methods_of(cls) + _static_methods_of(cls))
    ]
    return crc32(ascii([declarations, fields, methods]).encode())


def _assigned_in(codes: list[CodeType]) -> set[str]:
    return {each.argval for code in codes for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}


def _eagerly_assigned_in(code: CodeType, fields: set[str], is_static: bool) -> Iterator[str]:
    """Yield the attributes that ``code`` assigns before reading them, or possibly from arguments or ``fields``."""
    receiver = code.co_varnames[: 0 if is_static else min(1, code.co_argcount)]
    has_arguments = any(inspect.getargs(code)[1:]) or code.co_argcount + code.co_kwonlyargcount > 1
    may_see_state = has_arguments or not fields.isdisjoint(code.co_names)
    read: set[str] = set()
    # In ``cls.x = f(argument) or cls.x``, the read follows the argument. Only the line shows that the value uses both.
    state_line = -1
    steps = list(dis.get_instructions(code))
    for previous, each, following in zip(steps, steps[1:], steps[2:], strict=False):
        is_constant, line = True, (each.positions.lineno or 0) if each.positions else 0
        if each.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            is_constant = each.argval not in fields
            read.add(each.argval)
        elif each.opname == "STORE_ATTR" and (each.argval not in read or state_line >= line):
            yield each.argval
        elif each.opcode in (*dis.haslocal, *dis.hasfree):
            loaded = each.argval if type(each.argval) is tuple else (each.argval,)
            # A local variable can hold a static method's only argument from its first use on.
            may_see_state |= is_static and any(name in loaded for name in inspect.getargs(code).args)
            if each.argval in receiver:  # A callee may read any field of ``self``.
                is_constant = previous.argval == "type" or following.opname.endswith(("_ATTR", "_METHOD"))
            else:  # A free variable is usually the class itself.
                is_constant = not may_see_state or each.argval in code.co_freevars
        if not is_constant:
            read, state_line = set(), line


def _names_reached_from(cls: type[Any], names: set[str]) -> set[str]:
    """Return the names that the methods ``names`` use, directly or through other methods and properties."""
    reached = names | _names_in(_code_of_members(cls, names))
    return names if reached == names else _names_reached_from(cls, reached)


def _names_reached_through_globals(methods: list[Any], names: set[str]) -> set[str]:
    """Return ``names``, and the names that the global functions among them use, directly or through each other."""
    reached = names | _names_in(_code_of_functions(_globals_named(methods, names)))
    return names if reached == names else _names_reached_through_globals(methods, reached)


def _globals_named(methods: list[Any], names: set[str]) -> list[Any]:
    """Return the values of ``names`` in the modules that define ``methods``, and in the modules among those values."""
    scopes = [getattr(inspect.unwrap(each), "__globals__", {}) for each in methods]
    distinct = {id(scope): scope for scope in scopes}.values()
    values = [scope[name] for scope in distinct for name in names & scope.keys()]
    modules = [vars(each) for each in values if type(each) is ModuleType]
    return values + [scope[name] for scope in modules for name in names & scope.keys()]


def _code_of_functions(values: list[Any]) -> list[CodeType]:
    return _code_of(each for each in values if type(each) is FunctionType)  # ``isinstance`` would evaluate a proxy.


def _members_of(cls: type[Any], names: set[str]) -> list[Any]:
    return [vars(base)[name] for base in cls.__mro__ for name in names & vars(base).keys()]


def _code_of_members(cls: type[Any], names: set[str]) -> list[CodeType]:
    members = _members_of(cls, names)
    functions = [each for each in members if type(each) in (FunctionType, classmethod, staticmethod)]
    functions += [accessor for each in members if type(each) is property for accessor in (each.fget, each.fset)]
    return _code_of(functions)


def _attributes_as_strings(cls: type[Any], names: set[str], global_values: list[Any]) -> set[str]:
    """Return the attributes that the members ``names`` and ``global_values`` contain as strings, as for ``getattr``."""
    codes = _code_of_members(cls, names) + _code_of_functions(global_values)
    values = [value for code in codes for value in code.co_consts] + _members_of(cls, names) + global_values
    items = [item for value in values if type(value) in (tuple, list, set, frozenset, dict) for item in list(value)]
    attributes = {name for base in cls.__mro__ for name in vars(base)}
    return {each for each in values + items if type(each) is str and each in attributes}


def _passes_self(code: CodeType) -> bool:
    """Return whether ``code`` uses its first argument other than to access an attribute."""
    first = set(code.co_varnames[: min(1, code.co_argcount)]) - {".0"}  # That name is the iterator of a comprehension.
    for each, following in pairwise(dis.get_instructions(code)):
        if each.opname.startswith("LOAD_") and each.opcode in (*dis.haslocal, *dis.hasfree):
            # From Python 3.13, one instruction can load two variables.
            loaded = each.argval if type(each.argval) is tuple else (each.argval,)
            if first.intersection(loaded[:-1] if following.opname.endswith(("_ATTR", "_METHOD")) else loaded):
                return True
    return False


def _hides_its_code(member: Any) -> bool:
    """Return whether ``member`` is a decorator's wrapper that takes ``*args``, and lacks ``functools.wraps``."""
    return type(member) is FunctionType and not member.__code__.co_argcount and not hasattr(member, "__wrapped__")


def _has_unreadable_code(member: Any) -> bool:
    """Return whether ``member`` has code that ``_code_of_members`` misses, as a nested class or a ``partial`` has."""
    kind: Any = type(member)
    if kind in (FunctionType, classmethod, staticmethod, property):
        return not _code_of([member.fget if kind is property else member])
    is_built_in = hasattr(kind, "__objclass__")  # A slot, or a method of a built-in base class.
    # Loggers and standard containers have methods too, but those reach no attribute of the class.
    is_helper = kind.__module__ not in ("logging", "collections") and bool(_methods_of(kind))
    return not is_built_in and (callable(member) or hasattr(kind, "__get__") or is_helper)


def _hooks_may_hide_names(cls: type[Any], methods: list[Any]) -> bool:
    """Return whether the hooks may reach attributes that they do not name, by reflection or in outside code."""
    reached = _names_reached_from(cls, _HOOKS)
    if any(map(_passes_self, _code_of_members(cls, reached))) or any(map(_hides_its_code, _members_of(cls, reached))):
        return True
    names = _names_reached_from(cls, {"snapshot", "restore"}) - {cls.__name__}
    calls_outside = any(type(value) not in IMMUTABLE_SCALARS for value in _globals_named(methods, names))
    calls_outside |= any(map(_has_unreadable_code, _members_of(cls, names)))
    return calls_outside or not names.isdisjoint({"getattr", "setattr", "vars", "__dict__", "attrgetter"})


def _names_in(codes: list[CodeType]) -> set[str]:
    return {name for code in codes for name in code.co_names}


def _static_methods_of(cls: type[Any]) -> list[Any]:
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    return [each.__func__ for each in members if type(each) in (classmethod, staticmethod)]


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


def _has_stable_text(constant: Any) -> bool:
    """Returns whether the text of ``constant`` is the same in every process, unlike that of a set or of code."""
    return all(map(_has_stable_text, constant)) if type(constant) is tuple else type(constant) in IMMUTABLE_SCALARS
