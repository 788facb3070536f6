"""Reads and edits environment files, in the syntax that systemd and ``docker run --env-file`` share."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.text_files import decode_text

_ASSIGNMENT: Final = re.compile(r"\s*([A-Za-z_]\w*)\s*=(.*)", re.ASCII)
_LITERAL: Final = re.compile(r"[\w.,:=/\[\]-]*", re.ASCII)
"""A value that needs no quotes. Quoting is no option, because Docker would keep the quotes."""


def read_environment(path: Path) -> dict[str, str]:
    """Return the variables in a file. As in systemd, the last assignment of a name counts."""
    return variables_of(read_lines(path))


def read_lines(path: Path) -> list[str]:
    """Return the lines of a file, without the byte order mark and the line ends that editors on Windows add."""
    try:
        text = decode_text(path.read_bytes())
    except InvalidArgument as error:
        raise InvalidArgument(f"{path}: {error}") from None
    return re.split(r"\r\n?|\n", text.rstrip("\r\n"))


def variables_of(lines: list[str]) -> dict[str, str]:
    matches = filter(None, map(_ASSIGNMENT.fullmatch, lines))
    return {match[1]: _unquoted(match[2].strip()) for match in matches}


def with_variables(lines: list[str], variables: Mapping[str, str | None]) -> list[str]:
    """Return ``lines`` with each of ``variables`` set, or removed if it is None. All other lines stay as they are."""
    pending = {name: assignment(name, value) for name, value in variables.items() if value is not None}
    result = []
    for line in lines:
        match = _ASSIGNMENT.fullmatch(line)
        if match is None or match[1] not in variables:
            result.append(line)
        elif match[1] in pending:
            result.append(pending.pop(match[1]))
    return [*result, *pending.values()]


def assignment(name: str, value: str) -> str:
    """Return the line that sets a variable. Raises ``InvalidArgument`` if a reader could interpret the value."""
    if not _LITERAL.fullmatch(value):
        raise InvalidArgument(f"{name} cannot be {value!r}: an environment file would not keep it as literal text")
    return f"{name}={value}"


def _unquoted(value: str) -> str:
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'" else value
