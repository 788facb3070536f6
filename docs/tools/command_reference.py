"""Generates docs/reference/commands.md from the commands' help, with each shared option described once."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Final

import click

from shardraft.cli.main import SECTIONS, group

_HELP_COLUMNS: Final = 80
_SHARED_SECTIONS: Final = {"Common options": ("get", "scan"), "Server options": ("host", "learner")}
"""Each section describes the options that have the same help in both of its commands."""

_HelpRecord = tuple[str, str]


def command_reference() -> Iterator[str]:
    root = click.Context(group, info_name="shardraft", terminal_width=_HELP_COLUMNS, **group.context_settings)
    shared: dict[str, list[_HelpRecord]] = {}
    for title, pair in _SHARED_SECTIONS.items():
        first, second = (_sharable_options(_context_of(root, name)) for name in pair)
        shared[title] = [record for record in first if record in second]
        formatter = root.make_formatter()
        formatter.write_dl(shared[title])
        yield f"## {title}\n\n```text\n{formatter.getvalue()}```\n"
    for title, names in SECTIONS.items():
        yield f"## {title}\n"
        for name in names:
            yield from _command(_context_of(root, name), shared)


def _context_of(parent: click.Context, name: str) -> click.Context:
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None, name
    return click.Context(command, parent, info_name=name, **command.context_settings)


def _sharable_options(context: click.Context) -> dict[_HelpRecord, click.Parameter]:
    """Required options are left out, so that a command's own section is enough to run it."""
    optional = [each for each in context.command.params if not each.required]
    return {record: each for each in optional if (record := each.get_help_record(context))}


def _command(context: click.Context, shared: dict[str, list[_HelpRecord]]) -> Iterator[str]:
    options = _sharable_options(context)
    linked = {title: [options[each] for each in records if each in options] for title, records in shared.items()}
    command = copy.copy(context.command)
    command.add_help_option = False
    command.params = [each for each in command.params if not any(each in found for found in linked.values())]
    yield f"### {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    for title, found in linked.items():
        if found:
            names = ", ".join(f"`{each.opts[-1]}`" for each in found)
            yield f"[{title}](#{title.lower().replace(' ', '-')}): {names}\n"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from _command(_context_of(context, name), shared)
