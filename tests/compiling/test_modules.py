"""The list of compiled modules, and checks that they avoid constructs that mypyc miscompiles."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from compiling.modules import (
    COMPILED_PATHS,
    HOT_MODULES,
    NOT_COMPILED,
    NOT_COMPILED_IN_WHEELS,
    PACKAGES,
    compiled_modules,
)
from tests.rules import ROOT

WITHOUT_EFFECT = frozenset({"len", "min", "max"})


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """The packages side by side, as in a wheel."""
    for package, directory in PACKAGES.items():
        (tmp_path / package).symlink_to(ROOT / directory)
    return tmp_path


def bounds_with_effects(text: str) -> list[str]:
    """Return the slices whose bounds may have side effects. mypyc 2.4 evaluates a memoryview's slice bounds twice."""
    found = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Slice):
            called = [part.func for part in ast.walk(node.slice) if isinstance(part, ast.Call)]
            if {ast.unparse(function) for function in called} - WITHOUT_EFFECT:
                found.append(ast.unparse(node))
    return found


def declared_again(texts: list[str]) -> list[str]:
    """Return the attributes that a class declares although a base class declares them too.

    mypyc 2.5 reports such an attribute to the garbage collector twice. Its value is then never freed, or is freed while
    still in use.
    """
    parsed = [ast.parse(text) for text in texts]
    classes = {node.name: node for tree in parsed for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}
    own = {name: _declared_in(node) for name, node in classes.items()}
    found = []
    for name, node in classes.items():
        bases = [ast.unparse(base) for base in node.bases]
        while bases:
            base = bases.pop()
            if base in classes:
                found += [f"{name}.{attribute}" for attribute in sorted(own[name] & own[base])]
                bases += [ast.unparse(further) for further in classes[base].bases]
    return found


def _declared_in(kind: ast.ClassDef) -> set[str]:
    fields = [node for node in kind.body if isinstance(node, ast.AnnAssign)]
    named = {ast.unparse(node.target) for node in fields if not ast.unparse(node.annotation).startswith("ClassVar")}
    targets = [ast.unparse(node.target) for node in ast.walk(kind) if isinstance(node, ast.AnnAssign)]
    return named | {target.removeprefix("self.") for target in targets if target.startswith("self.")}


def test_every_excluded_module_exists_in_a_compiled_package() -> None:
    for path in NOT_COMPILED:
        package, _, rest = path.partition("/")
        assert (ROOT / PACKAGES[package] / rest).exists()
        assert any(path.startswith(prefix) for prefix in COMPILED_PATHS)


def test_compiled_modules_omit_excluded_modules_and_init_files(tree: Path) -> None:
    modules = set(compiled_modules(tree))
    assert {"shardraft/raft/core.py", "shardraft/types.py", "shardraft_router/core/core.py"} <= modules
    assert set(HOT_MODULES) <= modules
    assert not modules & NOT_COMPILED.keys()
    assert not any(path.endswith("__init__.py") for path in modules)


@pytest.mark.slow
def test_compiled_modules_have_no_async_code(tree: Path) -> None:
    """mypyc 2.4 compiles async functions, but a cancellation that should end at a task group propagates past it."""
    for path in compiled_modules(tree):
        nodes = ast.walk(ast.parse((tree / path).read_text()))
        assert not any(isinstance(node, ast.AsyncFunctionDef | ast.Await) for node in nodes), path


@pytest.mark.slow
def test_no_slice_bound_has_side_effects(tree: Path) -> None:
    modules = compiled_modules(tree)
    assert [found for path in modules for found in bounds_with_effects((tree / path).read_text())] == []
    assert bounds_with_effects("view = view[write(view) :]") == ["view[write(view):]"]


@pytest.mark.slow
def test_no_attribute_is_declared_again(tree: Path) -> None:
    texts = [(tree / module).read_text() for module in compiled_modules(tree)]
    assert declared_again(texts) == []
    base = "class One:\n    a: int\n    def __init__(self) -> None:\n        self.b: int = 0\n"
    again = "class Two(One):\n    def __init__(self) -> None:\n        self.a: int = 1\n        self.b: int = 1\n"
    assert declared_again([base, again]) == ["Two.a", "Two.b"]


def uncorrected_differences(text: str) -> list[str]:
    """Return the code that one of ``operations.KNOWN_DIFFERENCES`` could affect."""
    found = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ExceptHandler) and node.type is not None:
            caught = ast.unparse(node.type)
            if ("IndexError" in caught or "LookupError" in caught) and "OverflowError" not in caught:
                found.append(f"except {caught}")
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            length = ast.unparse(node.args[0]) if node.func.attr == "to_bytes" and node.args else "0"
            if node.func.attr == "lower" or not (length.isdigit() or length.isupper()):
                found.append(ast.unparse(node))
    return found


@pytest.mark.slow
def test_no_host_or_client_depends_on_an_uncorrected_difference(tree: Path) -> None:
    modules = [path for path in compiled_modules(tree) if not path.startswith(NOT_COMPILED_IN_WHEELS)]
    assert [(path, found) for path in modules for found in uncorrected_differences((tree / path).read_text())] == []
    assert len(uncorrected_differences("try: a.to_bytes(size), a.to_bytes(4), b.lower()\nexcept IndexError: ...")) == 3
