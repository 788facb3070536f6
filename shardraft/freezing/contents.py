"""The modules and files of a client that PyInstaller cannot find, because it follows only the imports in bytecode."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec
from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).parents[1]
_GENERATED: Final = ("shardraft._build_info", "shardraft._described", "shardraft._reimports", "shardraft__mypyc")
"""The modules that a build adds. No source file has an import statement for them."""


def hook_directories() -> list[str]:
    return [str(Path(__file__).parent)]


def data_files() -> list[tuple[str, str]]:
    """Return the directory of the schemas, with its destination. In a source tree it is beside the package."""
    found = next(path for path in (_PACKAGE / "schema", _PACKAGE.parent / "schema") if path.is_dir())
    return [(str(found), "shardraft/schema")]


def hidden_imports() -> list[str]:
    """Return the generated modules, and the modules that compiled modules import.

    PyInstaller does find the names that both packages import lazily, through their imports for type checkers.
    """
    names = {name for name in _GENERATED if find_spec(name)}
    for package in (_PACKAGE, _PACKAGE.with_name("shardraft_router")):
        for source in package.rglob("*.py"):
            if source.with_suffix(EXTENSION_SUFFIXES[0]).exists():
                names.update(_imports_of(source))
    return sorted(names)


def _imports_of(source: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(source.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            directory = _PACKAGE.parent.joinpath(*node.module.split("."))
            yield from (f"{node.module}.{each.name}" for each in node.names if (directory / f"{each.name}.py").exists())
