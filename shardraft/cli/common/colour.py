"""Colour for the reports of ``health``, ``tree`` and ``plan``.

Styles are applied to the finished text, so a terminal shows the same words as a pipe, and nothing is parsed as markup.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from rich.text import Text

GOOD: Final = "bold green"
WARNING: Final = "bold yellow"
BAD: Final = "bold red"
COMMAND: Final = {r"`shardraft [^`\n]*`": "cyan"}
"""The style of the commands that a report suggests."""


def uses_colour() -> bool:
    return sys.stdout is not None and sys.stdout.isatty() and not os.environ.get("NO_COLOR")


def coloured(text: str, styles: Mapping[str, str]) -> Text:
    """Return ``text`` for a rich console. ``styles`` maps regular expressions to the styles of their matches."""
    from rich.text import Text

    styled = Text(text)
    if uses_colour():
        for pattern, style in styles.items():
            styled.highlight_regex(f"(?m){pattern}", style)
    return styled


def print_coloured(text: str, styles: Mapping[str, str]) -> None:
    """Print ``text``, with ``styles`` as in ``coloured`` unless the output is not a terminal or NO_COLOR is set."""
    if not uses_colour():
        print(text)
        return
    from shardraft.cli.common.terminal import SafeConsole

    SafeConsole().print(coloured(text, styles), soft_wrap=True)
