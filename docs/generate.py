"""Generates the parts of the manual that follow from the code or from the index, as MyST Markdown."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Final

import attrs
import click

from shardraft.cli.main import SECTIONS, group
from shardraft.config import HostConfig

_MARKER: Final = re.compile(r"^<!-- generated: ([\w-]+) -->$", re.MULTILINE)
_HELP_COLUMNS: Final = 80
_UNITS: Final = {
    "bytes": ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")),
    "ms": ((3_600_000, "h"), (60_000, "min"), (1_000, "s")),
}
_SERVER_NAMES: Final = ("open_local", "LocalStore", "open_host", "EmbeddedHost", "HostFailed")
"""The top package loads its names lazily and has no ``__all__``."""


def expand(page: str) -> str:
    """Replace each ``<!-- generated: NAME -->`` line of a page."""
    return _MARKER.sub(lambda marker: "\n".join(_GENERATORS[marker[1]]()), page)


def toctrees(index: str) -> str:
    """A hidden toctree for each section of the index, which thus needs no Sphinx syntax to list its pages."""
    trees = []
    for section in index.split("\n## ")[1:]:
        pages = re.findall(r"^\| \[.+?\]\(([\w-]+)\.md\)", section, re.MULTILINE)
        trees.append("\n".join(["```{toctree}", ":hidden:", f":caption: {section.splitlines()[0]}", "", *pages, "```"]))
    return "\n\n".join(trees)


def _commands() -> Iterator[str]:
    root = click.Context(group, info_name="shardraft", terminal_width=_HELP_COLUMNS)
    for title, names in SECTIONS.items():
        yield f"## {title}\n"
        for name in names:
            yield from _command(root, name)


def _command(parent: click.Context, name: str) -> Iterator[str]:
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None, name
    context = click.Context(command, parent, info_name=name)
    yield f"### {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from _command(context, subcommand)


def _settings() -> Iterator[str]:
    for table, defaults in attrs.asdict(HostConfig(), recurse=False).items():
        descriptions = _attribute_docstrings(type(defaults))
        yield f"## `[{table}]`\n\n{inspect.getdoc(defaults)}\n"
        for name, default in attrs.asdict(defaults).items():
            if name not in descriptions:
                raise ValueError(f"the setting {table}.{name} has no description: add a docstring below it")
            yield f"`{name}` = {_amount(name, default)}\n: {descriptions[name]}\n"


def _attribute_docstrings(cls: type) -> dict[str, str]:
    """Python discards the docstring below an attribute, so it is read from the source."""
    module = ast.parse(Path(inspect.getfile(sys.modules[cls.__module__])).read_text())
    (definition,) = [node for node in module.body if isinstance(node, ast.ClassDef) and node.name == cls.__name__]
    return {
        ast.unparse(field.target): " ".join(str(after.value.value).split())
        for field, after in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)
    }


def _amount(name: str, value: int) -> str:
    """The value as TOML, and in a larger unit if it is a whole multiple of one."""
    units = [unit for word in name.split("_") for unit in _UNITS.get(word, ())]
    rounded = [f" ({value // size} {unit})" for size, unit in units if value and value % size == 0]
    return f"{value:_}{rounded[0] if rounded else ''}"


def _python_api() -> Iterator[str]:
    client = _exports("shardraft_router")
    errors = {name: each for name, each in client.items() if inspect.isclass(each) and issubclass(each, Exception)}
    sections: dict[str, Mapping[str, object]] = {
        "Client": {name: each for name, each in client.items() if name not in errors},
        "Errors and warnings": dict(sorted(errors.items())),
        "Embedding": _exports("shardraft", _SERVER_NAMES),
        "Test clusters": _exports("shardraft.testing"),
        "HTTP gateway": _exports("shardraft.gateway"),
    }
    for title, exports in sections.items():
        yield f"## {title}\n\n```{{eval-rst}}"
        yield from (_autodoc(name, each) for name, each in exports.items())
        yield "```\n"


def _exports(module_name: str, names: tuple[str, ...] = ()) -> dict[str, object]:
    module = importlib.import_module(module_name)
    exports = {name: getattr(module, name) for name in names or module.__all__ if name[0] != "_"}
    return {f"{module_name}.{name}": each for name, each in exports.items() if not _is_former_name(name, each)}


def _is_former_name(name: str, value: object) -> bool:
    """Returns whether ``name`` is an alias that only keeps earlier programs working."""
    return (inspect.isclass(value) or inspect.isfunction(value)) and value.__name__ != name


def _autodoc(name: str, value: object) -> str:
    if inspect.isfunction(value):
        return f".. autofunction:: {name}\n"
    if not inspect.isclass(value):
        return f".. py:data:: {name}\n"
    if issubclass(value, Exception):
        return f".. autoexception:: {name}\n   :show-inheritance:\n"
    # Private base classes contribute public members; those of a public base are documented there.
    inherits = any(base.__name__.startswith("_") for base in value.__bases__)
    # Users construct only value classes and the gateway; the constructors of the others are internal.
    arguments = "" if attrs.has(value) or value.__name__ == "Gateway" else "()"
    options = ["members", "undoc-members", *(["inherited-members"] if inherits else [])]
    former = [member for member, each in vars(value).items() if member[0] != "_" and _is_former_name(member, each)]
    excluded = f"   :exclude-members: {', '.join(former)}\n" if former else ""
    return f".. autoclass:: {name}{arguments}\n" + "".join(f"   :{option}:\n" for option in options) + excluded


_GENERATORS: Final[dict[str, Callable[[], Iterator[str]]]] = {
    "commands": _commands,
    "settings": _settings,
    "python-api": _python_api,
}
