"""Parameter types for paths that begin with ``~``.

A shell leaves ``~`` unexpanded in quotes and in ``--option=~/path``, and so does a service manager in a variable.
"""

from __future__ import annotations

import os
from typing import Any

import click

from shardraft.cli.common.own_input import refuse_redirection_into


def _expanded(value: Any) -> Any:
    if isinstance(value, str) and "-----BEGIN" in value:  # Any other error would quote it, and it may be a private key.
        raise click.BadParameter("give the path of a file or directory, not PEM text")
    # A path that exists as written is kept: an existing data directory may be below a directory named "~".
    return os.path.expanduser(value) if isinstance(value, str) and not os.path.lexists(value) else value


class UserPath(click.Path):
    """A ``click.Path`` that expands ``~``. A path that must exist is an input, so it cannot be standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        path = super().convert(_expanded(value), param, ctx)
        if self.exists:
            refuse_redirection_into(os.fsdecode(path))
        return path


class UserFile(click.File):
    """A ``click.File`` for reading, which expands ``~`` and cannot be standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        refuse_redirection_into(_expanded(value))
        return super().convert(_expanded(value), param, ctx)
