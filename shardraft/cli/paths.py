"""Parameter types for paths that begin with ``~``.

A shell leaves ``~`` unexpanded in quotes and in ``--option=~/path``, and so does a service manager in a variable.
"""

from __future__ import annotations

import os
from typing import Any

import click


def _expanded(value: Any) -> Any:
    # A path that exists as written is kept: earlier versions created data directories below a directory named "~".
    return os.path.expanduser(value) if isinstance(value, str) and not os.path.lexists(value) else value


class UserPath(click.Path):
    """A ``click.Path`` that expands ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expanded(value), param, ctx)


class UserFile(click.File):
    """A ``click.File`` that expands ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expanded(value), param, ctx)
