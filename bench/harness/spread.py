"""Formats the rounds of a measurement for the terminal, and tables as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median


def spread(rounds: Iterable[float], style: str) -> str:
    """Return the median with the lowest and the highest round. A single round has no known range."""
    values = sorted(rounds)
    middle = f"{median(values):{style}}"
    return f"{middle} ({values[0]:{style}} to {values[-1]:{style}})" if len(values) > 1 else middle


def markdown_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |\n" for cells in (header, *rows)]
    return "".join([lines[0], "|---" * len(header), "|\n", *lines[1:], "\n"]) if rows else ""
