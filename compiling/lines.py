"""Makes compiled tracebacks name the lines of the original source, which a wheel ships, instead of the rewritten one.

Before the rewrites, each line gets its number in a comment. The rewrites move these comments with their lines.
"""

from __future__ import annotations

import io
import re
import tokenize
from collections.abc import Mapping, Sequence
from typing import Final

from compiling.values import HEAD

_MARK: Final = "  # original line "
_TRACEBACK_ARGUMENTS: Final = re.compile(r'(\("([\w/]+\.py)"(?:, "[^"]*")+, )(\d+)(?=, CPyStatic_)')
"""Matches the file name, the other names and the line number in each call of generated C that extends a traceback."""


def mark_lines(text: str) -> str:
    """Return the source ``text`` with the number of each line in a comment."""
    lines = text.split("\n")
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        number = token.start[0]
        if token.type in (tokenize.NL, tokenize.NEWLINE) and lines[number - 1] != HEAD:  # The rewrites search for HEAD.
            lines[number - 1] += f"{_MARK}{number}"
    return "\n".join(lines)


def original_numbers(rewritten: str) -> list[int]:
    """Return the original number of each line of ``rewritten``. A generated method gets the number of its class."""
    numbers: list[int] = []
    number = class_number = 1
    for line in rewritten.split("\n"):
        if _MARK in line:
            number = int(line.rpartition(_MARK)[2])
        elif line.startswith("    def "):
            number = class_number
        if line.startswith("class "):
            class_number = number
        numbers.append(number)
    return numbers


def restore_numbers(source: str, numbers: Mapping[str, Sequence[int]]) -> str:
    """Return the generated C ``source`` with original line numbers. ``numbers`` has those of each module."""
    return _TRACEBACK_ARGUMENTS.sub(lambda call: f"{call[1]}{numbers[call[2]][int(call[3]) - 1]}", source)
