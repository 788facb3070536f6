"""Rewrites modules so that compiled code avoids name lookups in its most frequent calls.

On every call, compiled code looks up a function imported from a C module in the module's dictionary, and a ``Struct``
method on its type. A module-level ``Final`` name needs no lookup. So ``bind`` gives these functions and methods
``Final`` aliases, and makes function bodies use them.

Comparing with an ``IntEnum`` member is a call too, so ``bind_members`` replaces the member with its integer where only
the value matters.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import attrs

FUNCTIONS: Final = "shardraft.octets.functions"
"""The module whose functions get ``Final`` aliases. They are implemented in C."""
_PREFIX: Final = "_bound_"
_HEAD: Final = "from __future__ import annotations"
_IMPORT: Final = "from typing import Final"


@attrs.frozen(slots=True)
class _Bindable:
    """The module-level names that can get an alias: imported C functions, and ``Struct`` constants."""

    functions: frozenset[str]
    structs: frozenset[str]

    def without(self, names: frozenset[str]) -> _Bindable:
        return _Bindable(self.functions - names, self.structs - names)


@attrs.frozen(slots=True)
class _Use:
    """One occurrence of a name or ``name.attribute`` to replace. ``begin`` and ``end`` are byte offsets in ``line``."""

    line: int
    begin: int
    end: int
    text: str

    @property
    def name(self) -> str:
        return self.text.split(".")[0]

    @property
    def bound(self) -> str:
        return _PREFIX + self.text.replace(".", "_")


def bind(text: str) -> str:
    """Return the module's source with ``Final`` aliases for the C functions and ``Struct`` attributes that it uses."""
    tree = ast.parse(text)
    functions = {name: _last_line(node) for node in tree.body for name in _functions_of(node)}
    structs = {name: _last_line(node) for node in tree.body for name in _structs_of(node)}
    named = _Bindable(frozenset(functions), frozenset(structs))
    uses = [use for node in tree.body for use in _uses_in(node, named, False)]
    if not uses:
        return text
    lines = _replaced(text, {use: use.bound for use in uses})
    known = functions | structs
    bindings = {use.bound: (known[use.name], use.text) for use in uses}
    for bound, (last_line, expression) in sorted(bindings.items(), key=lambda binding: binding[1], reverse=True):
        lines.insert(last_line, f"{bound}: Final = {expression}".encode())
    lines.insert(lines.index(_HEAD.encode()) + 1, _IMPORT.encode())
    return b"\n".join(lines).decode()


def members_of(texts: Iterable[str]) -> dict[str, int]:
    """Return the value of each ``IntEnum`` member in these modules, by ``Class.MEMBER``. Omits ambiguous names."""
    found: dict[str, set[int | None]] = {}
    for node in [node for text in texts for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]:
        has_numbers = any(ast.unparse(base).endswith("IntEnum") for base in node.bases)
        for member in node.body:
            if isinstance(member, ast.Assign):
                value = ast.unparse(member.value)
                number = int(value) if has_numbers and value.isdigit() else None
                found.setdefault(f"{node.name}.{ast.unparse(member.targets[0])}", set()).add(number)
    return {name: number for name, (number, *others) in found.items() if number is not None and not others}


def bind_members(text: str, members: Mapping[str, int]) -> str:
    """Return the module's source with integers in place of the ``members`` that are compared by value."""
    numbers = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Compare) and not any(isinstance(each, ast.Is | ast.IsNot) for each in node.ops):
            for side in (node.left, *node.comparators):
                if (name := ast.unparse(side)) in members:
                    numbers[_use(side, name)] = str(members[name])
    return b"\n".join(_replaced(text, numbers)).decode()


def _replaced(text: str, replacements: Mapping[_Use, str]) -> list[bytes]:
    lines = [line.encode() for line in text.split("\n")]
    for use in sorted(replacements, key=lambda use: (use.line, use.begin), reverse=True):
        line = lines[use.line - 1]
        lines[use.line - 1] = line[: use.begin] + replacements[use].encode() + line[use.end :]
    return lines


def _functions_of(node: ast.stmt) -> Iterator[str]:
    if isinstance(node, ast.ImportFrom) and node.module == FUNCTIONS:
        yield from (alias.asname or alias.name for alias in node.names)


def _structs_of(node: ast.stmt) -> Iterator[str]:
    if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and isinstance(node.value, ast.Call):
        yield from [node.target.id] if ast.unparse(node.value.func) == "struct.Struct" else []


def _uses_in(node: ast.AST, named: _Bindable, inside: bool) -> Iterator[_Use]:
    """Yield the uses of ``named`` inside functions, except in functions that shadow the name."""
    if isinstance(node, ast.FunctionDef | ast.Lambda):
        inside = True
        named = named.without(frozenset(_local_names_of(node)))
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
        if inside and node.value.id in named.structs:
            yield _use(node, f"{node.value.id}.{node.attr}")
        return
    if inside and isinstance(node, ast.Name) and node.id in named.functions:
        yield _use(node, node.id)
    for part in ast.iter_child_nodes(node):
        yield from _uses_in(part, named, inside)


def _local_names_of(node: ast.AST) -> Iterator[str]:
    for part in ast.walk(node):
        if isinstance(part, ast.arg):
            yield part.arg
        elif isinstance(part, ast.Name) and not isinstance(part.ctx, ast.Load):
            yield part.id


def _use(node: ast.expr, text: str) -> _Use:
    assert node.end_col_offset is not None, "a parsed node must have an end position"
    return _Use(node.lineno, node.col_offset, node.end_col_offset, text)


def _last_line(node: ast.stmt) -> int:
    assert node.end_lineno is not None, "a parsed node must have an end position"
    return node.end_lineno
