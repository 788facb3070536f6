"""The states that an archiver reports to its service manager after each round. ``deploy install`` reads them."""

from __future__ import annotations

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


def state_in(line: str) -> str:
    return line.partition(" (")[0]
