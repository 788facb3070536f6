"""Options and arguments that select hosts or shards."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, TypeVar

import click

from shardraft.cli.common import positive_id
from shardraft.types import HostId

Decorated = TypeVar("Decorated", bound=Callable[..., Any])


def host_or_domain(text: str) -> HostId | str:
    """Parse a host id. Any text other than a number is the name of a failure domain, or a list with commas."""
    return int(positive_id(text)) if re.fullmatch(r"\s*[-+]?\d*\s*", text) else text


def single_option(*names: str, **settings: Any) -> Callable[[Decorated], Decorated]:
    """Like ``click.option``, but refuses a second value, where click would silently keep only the last."""
    return click.option(*names, multiple=True, callback=_only_value, **settings)


def _only_value(context: click.Context, option: click.Parameter, values: tuple[object, ...]) -> object:
    if len(set(values)) > 1:
        raise click.BadParameter("it takes one value, but was given several: run the command once for each")
    return values[0] if values else None
