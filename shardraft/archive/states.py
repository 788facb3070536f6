"""The states that an archiver reports to its service manager after each round. ``deploy install`` reads them."""

from __future__ import annotations

import re
from typing import Final

ARCHIVING: Final = "archiving"
CATCHING_UP: Final = "catching up"
"""The archiver is taking a base that it needs, or is copying a backlog."""
RETRYING: Final = "retrying"
STRANDED: Final = "stranded"
"""The archive belongs to another cluster, as after a restore. The archiver exits."""


def status_line(state: str, round_number: int, problem: str = "") -> str:
    """Return the line for a state. The number of the round lets a reader tell a new report from an old one."""
    return f"{state} (round {round_number}){f': {problem}' if problem else ''}"


def base_progress(copied_bytes: int) -> str:
    """Return the text that takes the place of a problem while the archiver is taking a base."""
    return f"{copied_bytes} bytes of a base are copied"


def base_bytes_in(line: str) -> int | None:
    found = re.search(r"\): ([0-9]+) bytes of a base are copied$", line)
    return int(found[1]) if found else None


def state_in(line: str) -> str:
    return line.partition(" (")[0]
