"""Rewrites the compiled classes that programs receive, so that they behave as they do in plain Python.

By default, a native class has no docstring, cannot be subclassed, and cannot be created without ``__init__``, which
loading a pickle of the plain build requires. Lifting those limits adds a check to each read of a field, so only the
classes in ``EXPORTED_CLASSES`` and ``PICKLED_CLASSES`` are rewritten.

A native class also checks the types of its fields, so a program's test could not construct a result with a list for a
tuple, or None for a field that it ignores. The fields of ``EXPORTED_CLASSES`` are therefore compiled as ``Any``.
"""

from __future__ import annotations

import ast
from typing import Final

from compiling.values import HEAD, is_attrs_class

EXPORTED_CLASSES: Final = (
    "shardraft/requests/admin.py:AdminReply",
    "shardraft/requests/admin.py:ChangeMembersReply",
    "shardraft/requests/admin.py:CompactReply",
    "shardraft/requests/admin.py:LearnerAddress",
    "shardraft/requests/admin.py:StatusReply",
    "shardraft/requests/admin.py:TransferReply",
    "shardraft_router/core/locks/queries.py:Contender",
    "shardraft_router/core/scans/cursors.py:Item",
    "shardraft_router/core/scans/cursors.py:ScanItem",
    "shardraft_router/core/scans/cursors.py:ScanPage",
    "shardraft_router/core/watches/cohorts.py:Change",
    "shardraft_router/readings.py:Reading",
)
"""The compiled classes that ``shardraft_router`` exports, and their base classes."""

PICKLED_CLASSES: Final = (
    "shardraft/config.py:PlannerConfig",
    "shardraft/requests/admin.py",
    "shardraft/requests/clients.py",
    "shardraft/requests/placement.py",
    "shardraft/requests/recovery.py",
    "shardraft/shards/keyspace.py",
    "shardraft/shards/labels.py",
    "shardraft/shards/marks.py",
    "shardraft/shards/removals.py",
    "shardraft/shards/shard_map.py",
    "shardraft/shards/splits.py",
    "shardraft/types.py:Member",
    "shardraft_router/core/watches/positions.py",
)
"""Prefixes of the other compiled attrs classes that the client's results contain, and so their pickles too."""

_DECORATOR: Final = "@mypyc_attr(allow_interpreted_subclasses=True)"
"""``serializable=True`` would suffice for pickles, but with it mypyc 2.2 skips ``__init__`` in calls from Python."""
_IMPORTS: Final = """\
from typing import TYPE_CHECKING, Any
from shardraft._described import pickle_like_attrs as _pickle_like_attrs, publish as _publish
if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr"""
"""mypyc reads ``mypyc_attr`` while compiling, and ``mypy_extensions`` is not installed with shardraft."""


def expose(module: str, original: str, rewritten: str) -> str:
    """Return ``rewritten``, the source of ``module`` after ``values``, with its public classes rewritten too."""
    public: set[str] = set()
    calls: list[str] = []
    for node in _classes(original):
        name = f"{module}:{node.name}"
        if name in EXPORTED_CLASSES:
            public.add(node.name)
            calls.append(_publication(node))
        if is_attrs_class(node) and (name in EXPORTED_CLASSES or name.startswith(PICKLED_CLASSES)):
            public.add(node.name)
            calls.append(f"_pickle_like_attrs({node.name})")
    if not public:
        return rewritten
    lines = rewritten.split("\n")
    for node in reversed(_classes(rewritten)):
        if node.name in public:
            if f"{module}:{node.name}" in EXPORTED_CLASSES:
                _erase_field_types(node, lines)
            lines.insert(node.lineno - 1, _DECORATOR)
    lines.insert(lines.index(HEAD) + 1, _IMPORTS)
    return "\n".join([*lines, *calls, ""])


def _classes(text: str) -> list[ast.ClassDef]:
    return [node for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]


def _erase_field_types(node: ast.ClassDef, lines: list[str]) -> None:
    """Replace the types of the class's fields and of its constructor's parameters with ``Any``, in ``lines``."""
    annotations: list[ast.expr] = []
    for part in node.body:
        if isinstance(part, ast.AnnAssign):
            declared = part.annotation
            is_final = isinstance(declared, ast.Subscript) and ast.unparse(declared.value) == "Final"
            annotations.append(declared.slice if isinstance(declared, ast.Subscript) and is_final else declared)
        elif isinstance(part, ast.FunctionDef) and part.name == "__init__":
            annotations += [each.annotation for each in (*part.args.args, *part.args.kwonlyargs) if each.annotation]
    for each in reversed(annotations):
        assert each.lineno == each.end_lineno, f"an annotation of {node.name} spans lines"
        line = lines[each.lineno - 1].encode()  # Column offsets count bytes.
        lines[each.lineno - 1] = (line[: each.col_offset] + b"Any" + line[each.end_col_offset :]).decode()


def _publication(node: ast.ClassDef) -> str:
    properties = {
        part.name: ast.get_docstring(part) or ""
        for part in node.body
        if isinstance(part, ast.FunctionDef) and list(map(ast.unparse, part.decorator_list)) == ["property"]
    }
    fields = [part for part in node.body if isinstance(part, ast.AnnAssign)]
    annotations = {ast.unparse(field.target): ast.unparse(field.annotation) for field in fields}
    return f"_publish({node.name}, {ast.get_docstring(node) or ''!r}, {properties!r}, {annotations!r})"
