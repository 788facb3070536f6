"""Hides the instances of some compiled classes from the garbage collector.

A collection pauses the main loop for as long as it takes to visit the objects that it tracks. A host keeps hundreds of
thousands of these instances, and their fields are numbers and bytes, so they cannot be part of a reference cycle.
"""

from __future__ import annotations

import ast
from typing import Final

from compiling.values import HEAD

ACYCLIC_CLASSES: Final = (
    "shardraft/raft/entry.py:Entry",
    "shardraft/storage/log/shard_logs.py:_Range",
)

_DECORATOR: Final = "@mypyc_attr(acyclic=True)"
_IMPORTS: Final = """\
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr"""


def untrack(module: str, text: str) -> str:
    """Return ``text``, the source of ``module``, with its classes in ``ACYCLIC_CLASSES`` marked for mypyc."""
    classes = [node for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]
    numbers = [node.lineno for node in classes if f"{module}:{node.name}" in ACYCLIC_CLASSES]
    if not numbers:
        return text
    lines = text.split("\n")
    for number in reversed(numbers):
        lines.insert(number - 1, _DECORATOR)
    lines.insert(lines.index(HEAD) + 1, _IMPORTS)
    return "\n".join(lines)
