"""Finds the log events of hosts, learners and gateways in the source."""

from __future__ import annotations

import ast
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

import shardraft
from shardraft.host.turn import HostLogEvent
from shardraft.server.event_names import EVENT_NAMES
from shardraft.transport.log_events import TransportLogEvent

_LOGGING_PACKAGES: Final = ("cli", "gateway", "local", "server")
_NAME_ARGUMENTS: Final = {"log": 0, "warn": 0, "WarningLog": 0, "_format_line": 1}
"""For each function that logs an event, the position of the argument that names the event."""


def logged_events() -> Iterator[tuple[str, list[str]]]:
    """Yield the name of an event, and the fields that the source names, for each place that logs one."""
    for event in typing.get_args(HostLogEvent) + typing.get_args(TransportLogEvent):
        yield EVENT_NAMES[event], [field.name for field in attrs.fields(event)]
    root = Path(shardraft.__file__).parent
    for path in [path for package in _LOGGING_PACKAGES for path in (root / package).rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call):
                yield from _event_of_call(node)
            elif name := _text_of(_entries(node).get("event")):  # The ``extra`` of a logging call.
                yield name, list(_entries(_entries(node).get("fields")))


def _event_of_call(call: ast.Call) -> Iterator[tuple[str, list[str]]]:
    position = _NAME_ARGUMENTS.get(ast.unparse(call.func).split(".")[-1])
    if position is None or position >= len(call.args):
        return
    name = _text_of(call.args[position])
    if name and " " not in name:  # The archiver logs sentences, which are not event names.
        yield name, [keyword.arg for keyword in call.keywords if keyword.arg]


def _text_of(node: ast.AST | None) -> str:
    """Return the value of a string literal, and an empty string for any other node."""
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def _entries(node: ast.AST | None) -> dict[str, ast.expr]:
    """Return the entries of a dict literal whose keys are string literals, and none for any other node."""
    pairs = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
    return {_text_of(key): value for key, value in pairs if _text_of(key)}
