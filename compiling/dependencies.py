"""Makes each compiled module retain the Python modules that it depends on; ``reimports`` says why."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from pathlib import Path


class Dependencies:
    """The imports among the modules in ``tree``. Modules are named by their paths, relative to ``tree``."""

    def __init__(self, tree: Path, compiled: Collection[str]) -> None:
        self._tree = tree
        self._compiled = compiled
        self._imports: dict[str, list[str]] = {}

    def retaining_code(self, module: str) -> str:
        """Return the source lines to append to the compiled ``module``."""
        names = " ".join(path.removesuffix(".py").replace("/", ".") for path in self._python_modules_of(module))
        return f"from shardraft._reimports import retain as _retain\n_retain({names!r})\n" if names else ""

    def _python_modules_of(self, module: str) -> list[str]:
        """Return the Python modules that ``module`` imports, directly or through other Python modules.

        Packages are left out: they only re-export, and a retained one would keep all its old submodules as attributes.
        """
        found: set[str] = set()
        waiting = list(self._imports_of(module))
        while waiting:
            path = waiting.pop()
            if path not in found and path not in self._compiled:
                found.add(path)
                waiting += self._imports_of(path)
        return sorted(path for path in found if not path.endswith("/__init__.py"))

    def _imports_of(self, module: str) -> list[str]:
        if module not in self._imports:
            names = _imported_names(ast.parse((self._tree / module).read_text()))
            paths = [name.replace(".", "/") + suffix for name in names for suffix in (".py", "/__init__.py")]
            self._imports[module] = [path for path in paths if (self._tree / path).exists()]
        return self._imports[module]


def _imported_names(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that ``node`` imports when its module runs."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield str(node.module)
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        yield from _imported_names(ast.Module(node.orelse, []))
    elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
        for part in ast.iter_child_nodes(node):
            yield from _imported_names(part)
