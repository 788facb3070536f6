"""Removes values and credentials from the errors that quote a command's arguments."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import click

_DASH_ADVICE: Final = "put -- before an argument that begins with a dash"
_SECRET_ARGUMENT: Final = re.compile(r"\n|-----BEGIN|://.*[@?#]|:(?![0-9]+@)[^:]*@|\?.*=")
"""Matches in the content of a file, a key in PEM, and an address with a password or a query.

The ``HOST:PORT@ZONE`` of a deployment has no password.
"""
_QUOTED_ARGUMENT: Final = re.compile(r"""^(Invalid value for '[^']*': )(['"]).*\2(?=: | is )""", re.DOTALL)
_ACCESS_TOKEN: Final = re.compile(r"\bshardraft_[0-9a-f]{32,}")


def usage_message(error: click.ClickException, command: click.Command | None) -> str:
    """Return the message of ``error``. An argument that click did not expect may be a value, or a word of one."""
    message = error.format_message().rstrip(".")
    names = {each.name for each in command.params} if command is not None else set()
    takes_value = "value" in names
    # A command with a key may have been typed in place of put.
    if "key" in names and message.startswith("Got unexpected extra argument"):
        return "too many arguments" + (": put quotes around a value that contains spaces" if takes_value else "")
    if "key" in names and isinstance(error, click.BadParameter):  # An option without its argument takes the value.
        return _QUOTED_ARGUMENT.sub(r"\1the argument", message)
    if not isinstance(error, click.NoSuchOption) or command is None:
        return message
    if takes_value or not re.fullmatch(r"--?\w[\w-]*", error.option_name):
        guess = f" (did you mean {' or '.join(sorted(error.possibilities))}?)" if error.possibilities else ""
        return f"no such option{guess}; {_DASH_ADVICE}"
    takes_arguments = any(isinstance(each, click.Argument) for each in command.params)
    return f"{message}; {_DASH_ADVICE}" if takes_arguments and not error.option_name.startswith("--") else message


def without_secrets(message: str, arguments: Sequence[str]) -> str:
    """Replace access tokens in ``message``, and those of ``arguments`` that look secret, however they are quoted."""
    texts = [each.partition("=")[2] if re.match(r"--[\w-]+=", each) else each for each in arguments]
    for text in sorted(filter(_SECRET_ARGUMENT.search, texts), key=len, reverse=True):
        for quoted in (repr(text)[1:-1], text, " ".join(text.split())):
            message = message.replace(quoted, "...") if quoted else message
    return _ACCESS_TOKEN.sub("shardraft_...", message)
