"""Run-time support for a second import, after a tool has removed shardraft's modules from ``sys.modules``.

This file is copied into a compiled tree as ``shardraft._reimports``. A compiled module runs only once in a process, and
keeps the classes and constants that it imported then. So the Python modules that define those must not run again:
``except Conflict`` would miss the ``Conflict`` that compiled code raises. All other modules run again as usual.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class _RetainedModules:
    """A finder and loader that returns modules of the first import. Tools do not reset ``sys.meta_path``."""

    def __init__(self) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.defined_in = __file__

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        module = self.modules.get(name)
        if module is None:
            return None
        loader: Any = self  # Inheriting from importlib.abc.Loader would import the slow importlib.resources.
        return ModuleSpec(name, loader, origin=module.__file__)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder, because it would overwrite the ``__spec__`` of the retained module."""

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules[placeholder.__name__] = self.modules[placeholder.__name__]


def _install() -> Any:
    """Put the one finder of this process first, also before finders that were added since the first import."""
    earlier = (finder for finder in sys.meta_path if getattr(finder, "defined_in", None) == __file__)
    ours: Any = next(earlier, None) or _RetainedModules()
    sys.meta_path[:] = [ours, *(finder for finder in sys.meta_path if finder is not ours)]
    return ours


_FINDER = _install()


def retain(names: str) -> None:
    """Retain the modules ``names``, which are separated by spaces. A compiled module calls this after its imports."""
    for name in names.split():
        if name in sys.modules:
            _FINDER.modules.setdefault(name, sys.modules[name])
