"""Builds a compiled tree: both packages in a wheel's layout, with their compiled modules."""

from __future__ import annotations

import fcntl
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from compiling.acyclic import untrack
from compiling.compiler import compile_in_place
from compiling.dependencies import Dependencies
from compiling.lines import mark_lines
from compiling.metadata import source_digest
from compiling.modules import NOT_COMPILED_IN_WHEELS, PACKAGES, SCHEMA, SUPPORT_MODULES, WRITTEN_IN_C, compiled_modules
from compiling.names import bind, bind_members, members_of
from compiling.public import expose
from compiling.toolchain import error_of
from compiling.values import Plain

SUFFIX: Final = ".so"
STAMP: Final = "made-of"
"""The file in a compiled tree that records the Python version, the hash of the sources and the kind of build."""


def bring_up_to_date(root: Path, into: Path, scratch: Path, for_wheel: bool = False) -> None:
    """Compile the packages under ``root`` into ``into``, unless that is up to date.

    ``scratch`` is a cache, which one process uses at a time. Raises ``SystemExit`` if compilation fails.
    """
    with _locked(scratch):
        if not is_up_to_date(root, into, for_wheel):
            stamp = _stamp(root, for_wheel)
            _make_tree(root, into, scratch, for_wheel)
            _check_loads(into)
            (into / STAMP).write_text(stamp)


def is_up_to_date(root: Path, into: Path, for_wheel: bool = False) -> bool:
    """Returns whether this interpreter built ``into`` from the current sources.

    A full build also serves for a wheel.
    """
    stamp = into / STAMP
    return stamp.exists() and stamp.read_text() in (_stamp(root, False), _stamp(root, for_wheel))


@contextmanager
def _locked(scratch: Path) -> Iterator[None]:
    scratch.mkdir(parents=True, exist_ok=True)
    with (scratch / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _stamp(root: Path, for_wheel: bool) -> str:
    return f"{sys.version} {source_digest(root)} {for_wheel=}"


def _check_loads(tree: Path) -> None:
    """Check that the compiled modules can be imported.

    A library can link and still fail to load, for example if it was built with another environment's compiler.
    """
    program = "import sys; sys.path.insert(0, sys.argv[1]); import shardraft.types"
    if error := error_of([sys.executable, "-B", "-c", program, str(tree)]):
        raise SystemExit(f"error: the compiled modules cannot be imported: {error}")


def _make_tree(root: Path, into: Path, scratch: Path, for_wheel: bool) -> None:
    """Rewrite and compile the modules in ``scratch``, and copy the results into ``into``.

    The Python files in ``into`` are the original sources, not the rewritten ones, for tracebacks and for readers.
    """
    work = scratch / "tree"
    for directory in (work, into):
        shutil.rmtree(directory, ignore_errors=True)
        _copy_packages(root, directory)
        copy_support_modules(directory)
    modules = [name for name in compiled_modules(work) if not (for_wheel and name.startswith(NOT_COMPILED_IN_WHEELS))]
    rewrite(work, modules)
    compile_in_place(work, modules, WRITTEN_IN_C, scratch, strict=not for_wheel)
    for path in sorted(work.rglob(f"*{SUFFIX}")):
        shutil.copy(path, into / path.relative_to(work))


def rewrite(tree: Path, modules: Sequence[str]) -> None:
    """Replace the source of each of ``modules`` with the text that mypyc compiles."""
    plain = Plain()
    members = members_of(path.read_text() for path in tree.rglob("*.py"))
    dependencies = Dependencies(tree, modules)
    for module in modules:
        path = tree / module
        original = path.read_text()
        rewritten = plain.plain(bind(bind_members(mark_lines(original), members)))
        path.write_text(untrack(module, expose(module, original, rewritten)) + dependencies.retaining_code(module))


def copy_support_modules(tree: Path) -> None:
    for name, target in SUPPORT_MODULES.items():
        shutil.copy(Path(__file__).with_name(name), tree / target)


def _copy_packages(root: Path, into: Path) -> None:
    ignored = shutil.ignore_patterns("__pycache__", f"*{SUFFIX}")
    for package, directory in PACKAGES.items():
        shutil.copytree(root / directory, into / package, ignore=ignored)
    shutil.copytree(root / SCHEMA, into / "shardraft" / "schema")
