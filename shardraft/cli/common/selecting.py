"""Options and arguments that select hosts, shards or keys, or that grant access."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import click

from shardraft.cli.common.parameters import positive_id
from shardraft.types import HostId

Decorated = TypeVar("Decorated", bound=Callable[..., Any])


def host_or_domain(text: str) -> HostId | str:
    """Parse a host id. Any text other than a number names a failure domain or a machine, or is a list with commas."""
    return int(positive_id(text)) if re.fullmatch(r"\s*[-+]?\d*\s*", text) else text


def single_option(
    *names: str, remedy: str = "run the command once for each", **settings: Any
) -> Callable[[Decorated], Decorated]:
    """Like ``click.option``, but refuses a second, different value, where click would silently keep only the last."""
    if "default" in settings:
        settings["default"] = (settings["default"],)
    return click.option(*names, multiple=True, callback=partial(_only_value, remedy), **settings)


def _only_value(remedy: str, context: click.Context, option: click.Parameter, values: tuple[object, ...]) -> object:
    if len(set(values)) > 1:
        raise click.BadParameter(f"it takes one value, but was given several: {remedy}")
    return values[0] if values else None


def as_key_texts(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> list[str]:
    """Return texts whose UTF-8 encodings are the bytes of the arguments, whatever the locale."""
    return [os.fsencode(each).decode(errors="surrogateescape") for each in values]


grant_option = click.option(
    "--grant",
    "grants",
    multiple=True,
    callback=as_key_texts,
    metavar="ROLE[:PREFIX]",
    help="Allow read, write or admin on the keys and locks with this prefix, or on all; may be given up to 32 times. "
    "Every character of the prefix is literal, including * and the comma.",
)
confirm_prefix_option = click.option(
    "--confirm-prefix",
    "confirmed_prefixes",
    multiple=True,
    callback=as_key_texts,
    metavar="PREFIX",
    help="Accept this prefix although it ends in a letter or digit, as a single key or an id of a fixed width does. "
    "It still allows all longer keys: shop also allows shopping. May be repeated.",
)
