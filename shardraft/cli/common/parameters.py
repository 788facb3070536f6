"""Parameter types and options that several commands share."""

from __future__ import annotations

import base64
import binascii
import os
from collections.abc import Callable
from typing import Any, TypeVar

import click

from shardraft.local.sizes import check_host_count
from shardraft.types import Endpoint, HostId, shown_address

Decorated = TypeVar("Decorated", bound=Callable[..., Any])

positive_id = click.IntRange(1, 2**32 - 1)
"""The click type of a host id or shard id."""


def json_flag(text: str) -> Callable[[Decorated], Decorated]:
    """Return a decorator that adds ``--json`` with this help text. The command receives the flag as ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help=text)


json_option = json_flag("Print JSON.")
log_format_option = click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="The format of log lines.",
)
log_level_option = click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The lowest level that is logged.",
)


def endpoint(text: str | Endpoint) -> Endpoint:
    """Parse the value of an option that takes HOST:PORT."""
    try:
        return text if isinstance(text, Endpoint) else parse_endpoint(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def peer(text: str) -> tuple[HostId, Endpoint]:
    """Parse ID=HOST:PORT into the id and address of a voter host."""
    number, separator, address = text.partition("=")
    if not separator or not number.isdecimal() or not 0 < int(number) < 2**32:
        shown = f"{number}={shown_address(address)}" if number.isdecimal() and separator else shown_address(text)
        raise click.BadParameter(f"{shown} is not of the form ID=HOST:PORT, with an ID from 1 to {2**32 - 1}")
    return int(number), endpoint(address)


def host_count(text: str) -> int:
    """Parse and validate the value of ``--hosts``."""
    if not text.isdecimal():
        raise click.BadParameter(f"{text} is not a number")
    check_host_count(int(text))
    return int(text)


def parse_endpoint(text: str) -> Endpoint:
    """Parse ``HOST:PORT``. Raises ``ValueError`` with the reason if it is invalid."""
    return Endpoint.of(text)


def bytes_of(text: str, *, is_base64: bool) -> bytes:
    """Return the bytes of a key or value from the command line: exactly as typed in any locale, or base64-decoded."""
    if not is_base64:
        return os.fsencode(text)
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise click.UsageError("an argument is not base64, which --base64 requires of every key and value") from None
