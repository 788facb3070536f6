"""Writes the reference of the Python API as Markdown.

Signatures and docstrings are read from the source, because ``inspect`` formats them differently in each Python version,
and Python discards the docstring below an attribute.
"""

from __future__ import annotations

import ast
import copy
import importlib
import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import attrs

import shardraft_router.blocking
from docs.tools.api_pages import API_PAGES, ApiPage

_SIGNATURE_COLUMNS: Final = 100
_BLOCKING_NOTE: Final = (
    "This page describes the async client. `shardraft_router.blocking` has the same names and methods, without "
    "`await`. The rules below for event loops, threads and forks do not apply to it: it has "
    "[its own](../../python/blocking.md#threads), and any thread may use its router.\n"
)
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def api_index() -> Iterator[str]:
    _check_every_export_has_a_page()
    yield "## Classes and functions\n\n| page | names |\n|---|---|"
    for page in API_PAGES:
        target = page.path.removeprefix("reference/")
        links = ", ".join(f"[`{name}`]({target}#{name.lower()})" for name in page.names)
        yield f"| [{page.title}]({target}) | {links} |"


def api_page(page: ApiPage) -> Iterator[str]:
    guide = f"../../{page.guide}"
    yield f"Part of the [Python API](../python-api.md), in `{page.package}`. See also the [guide]({guide}).\n"
    exports = _exports(page.package, page.names)
    if page.package == "shardraft_router" and any(map(_has_blocking_twin, exports)):
        yield _BLOCKING_NOTE
    for name, value in exports.items():
        if name != page.title:
            yield f"## {name}\n"
        yield from _describe(name, value, method_heading="##" if name == page.title else "###")


def _has_blocking_twin(name: str) -> bool:
    return getattr(shardraft_router, name) is not getattr(shardraft_router.blocking, name)


def _check_every_export_has_a_page() -> None:
    # The top package is left out, because it also exports names of the client.
    for package in {page.package for page in API_PAGES} - {"shardraft"}:
        listed = {name for page in API_PAGES if page.package == package for name in page.names}
        if missing := sorted(_exports(package).keys() - listed):
            raise ValueError(f"no page describes {missing} of {package}: add them to docs/tools/api_pages.py")


def markdown(docstring: str | None) -> str:
    """Convert the reStructuredText that our docstrings use: literals, and indented examples after ``::``."""
    text = re.sub(r"(?m)^::\n\n", "", docstring or "")
    return re.sub(r"(?m)::$", ":", text).replace("``", "`")


def attribute_docstrings(cls: type) -> dict[str, str]:
    """Return the docstring of each attribute that has one, as the text of a table cell."""
    return {name: _cell(docstring) for name, _, docstring in _assignments(_definition(cls).body) if docstring}


def _exports(module_name: str, names: tuple[str, ...] = ()) -> dict[str, object]:
    module = importlib.import_module(module_name)
    exports = {name: getattr(module, name) for name in names or module.__all__ if name[0] != "_"}
    return {name: each for name, each in exports.items() if not _is_former_name(name, each)}


def _is_former_name(name: str, value: object) -> bool:
    """Returns whether ``name`` is an alias that only keeps earlier programs working."""
    return (inspect.isclass(value) or inspect.isfunction(value)) and value.__name__ != name


def _describe(name: str, value: object, method_heading: str) -> Iterator[str]:
    if inspect.isfunction(value):
        yield from _function(_definition(inspect.unwrap(value)))
    elif inspect.isclass(value):
        yield from _class(value, method_heading)
    else:
        yield from _constant(name, value)


@cache
def _source(module_name: str) -> list[ast.stmt]:
    """Return the statements of a module. The source of a compiled module lies beside it."""
    path = Path(inspect.getfile(sys.modules[module_name]))
    return ast.parse(path.with_name(path.name.partition(".")[0] + ".py").read_text(encoding="utf-8")).body


def _definition(value: Any) -> Any:
    """Return the last definition of a class or function, which follows its overloads."""
    return [node for node in _source(value.__module__) if getattr(node, "name", None) == value.__name__][-1]


def _function(node: _Function, name: str = "", overloads: Sequence[_Function] = ()) -> Iterator[str]:
    """Overloads are shown instead of the implementation, whose types are only wide enough to cover them all."""
    signatures = "\n".join(_signature(each, name) for each in overloads or [node])
    yield f"```python\n{signatures}\n```\n"
    if docstring := ast.get_docstring(node):
        yield markdown(docstring) + "\n"


def _overloads(body: list[ast.stmt], implementation: _Function) -> list[_Function]:
    """Return the overloads of a method, with the implementation's defaults in place of their ellipses."""
    defaults = dict(_defaults(implementation.args))
    overloads = [
        copy.deepcopy(each)
        for each in body
        if isinstance(each, _Function) and each.name == implementation.name
        if "overload" in map(ast.unparse, each.decorator_list)
    ]
    for each in overloads:
        filled: list[Any] = [defaults[name] if value else None for name, value in _defaults(each.args)]
        count = len(each.args.defaults)
        each.args.defaults, each.args.kw_defaults = filled[:count], filled[count:]
    return overloads


def _defaults(arguments: ast.arguments) -> list[tuple[str, Any]]:
    """Return the positional parameters that have a default and all keyword-only ones, each with its default."""
    optional = arguments.args[len(arguments.args) - len(arguments.defaults) :]
    names = [each.arg for each in (*optional, *arguments.kwonlyargs)]
    return list(zip(names, [*arguments.defaults, *arguments.kw_defaults], strict=True))


def _signature(node: _Function, name: str) -> str:
    parameters = re.sub(r"^(self|cls)\b(: [^,]+)?(, )?(/(, )?)?", "", ast.unparse(node.args)).replace("=", " = ")
    awaited = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    returns = f" -> {ast.unparse(node.returns)}" if node.returns and not name else ""
    signature = f"{awaited}{name or node.name}({parameters}){returns}"
    if len(signature) > _SIGNATURE_COLUMNS:
        # Commas also occur inside annotations, but never before a name with a colon or a default.
        lines = "".join(f"    {each},\n" for each in re.split(r", (?=[*/]|\w+ ?[:=])", parameters))
        signature = f"{awaited}{name or node.name}(\n{lines}){returns}"
    return signature


def _class(cls: type, method_heading: str) -> Iterator[str]:
    node = _definition(cls)
    if docstring := ast.get_docstring(node):
        yield markdown(docstring) + "\n"
    bases = [base.__name__ for base in cls.__bases__ if base.__name__[0] != "_"]
    if bases := [f"`{base}`" for base in bases if base not in ("object", "Generic")]:
        yield f"A subclass of {' and '.join(bases)}.\n"
    # Private base classes contribute public members; those of a public base are documented there.
    private = [base for base in reversed(cls.__mro__[1:]) if base.__name__[0] == "_"]
    body = [statement for each in (*private, cls) for statement in _definition(each).body]
    functions = {each.name: each for each in body if isinstance(each, _Function)}
    # Users construct only value classes, from their attributes, and the gateway.
    if cls.__name__ == "Gateway":
        yield from _function(functions["__init__"], cls.__name__)
    methods = {name: each for name, each in functions.items() if name[0] != "_"}
    properties = [name for name in methods if isinstance(inspect.getattr_static(cls, name, None), property)]
    rows: dict[str, tuple[str, str]] = {}
    for name, declaration, docstring in _assignments(body + getattr(functions.get("__init__"), "body", [])):
        if name[0] != "_" and not _is_former_name(name, getattr(cls, name, None)) and (docstring or name not in rows):
            rows[name] = (declaration, docstring)
    if issubclass(cls, Exception):
        rows.clear()  # The class attributes of an error are its internal codes.
    for name in properties:
        getter = methods.pop(name)
        rows[name] = (
            f"{name}: {ast.unparse(getter.returns)}" if getter.returns else name,
            ast.get_docstring(getter) or "",
        )
    if rows:
        yield f"| {'field' if attrs.has(cls) else 'attribute'} | notes |\n|---|---|"
        yield from (f"| `{_cell(declaration)}` | {_cell(docstring)} |" for declaration, docstring in rows.values())
        yield ""
    for name, method in methods.items():
        yield f"{method_heading} {cls.__name__}.{name}\n"
        yield from _function(method, overloads=_overloads(body, method))


def _assignments(body: list[ast.stmt]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, declaration and docstring of each attribute or constant that ``body`` assigns.

    In ``__init__``, only the attributes with a docstring count: the others are internal, or described by their class.
    """
    for node, after in zip_longest(body, body[1:]):
        if not isinstance(node, ast.Assign | ast.AnnAssign):
            continue
        docstring = ""
        if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant):
            docstring = inspect.cleandoc(str(after.value.value))
        target = node.targets[0] if isinstance(node, ast.Assign) else node.target
        if isinstance(target, ast.Attribute) and docstring:
            yield target.attr, target.attr, docstring
        elif isinstance(target, ast.Name) and node.col_offset <= 4:  # Deeper names are a method's local variables.
            yield target.id, _declaration(target.id, node), docstring


def _declaration(name: str, node: ast.Assign | ast.AnnAssign) -> str:
    """Return ``name: type = default``, without the calls that only construct or configure the attribute."""
    value = node.value
    if isinstance(value, ast.Call):
        value = next((keyword.value for keyword in value.keywords if keyword.arg == "default"), None)
    annotation = f": {ast.unparse(node.annotation)}" if isinstance(node, ast.AnnAssign) else ""
    return name + annotation + (f" = {ast.unparse(value)}" if value else "")


def _constant(name: str, value: object) -> Iterator[str]:
    """Describe a constant or a type alias. Neither knows the module that defines it, so search the loaded ones."""
    for module_name in sorted(each for each in sys.modules if each.startswith("shardraft")):
        if vars(sys.modules[module_name]).get(name) is value:
            for each, declaration, docstring in _assignments(_source(module_name)):
                if each == name:
                    yield f"```python\n{declaration}\n```\n"
                    yield from [markdown(docstring) + "\n"] if docstring else []
                    return
    raise ValueError(f"no loaded module of shardraft defines {name}")


def _cell(text: str) -> str:
    return " ".join(markdown(text).split()).replace("|", "\\|")
