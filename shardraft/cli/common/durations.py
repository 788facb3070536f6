"""Parameter types for durations with units, such as ``1h30m``."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import click

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_PART_OF_TIME: Final = r"([0-9]+(?:\.[0-9]+)?) ?(min|[smhd]) ?"


def _seconds_of(text: str) -> float | None:
    if not re.fullmatch(f"(?:{_PART_OF_TIME})+", text):
        return None
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in re.findall(_PART_OF_TIME, text))


def duration(text: str) -> float:
    """Parse a duration that must have units, and return it in seconds."""
    seconds = _seconds_of(text)
    if seconds is None or seconds < 1:
        raise click.BadParameter(f"{text!r} is not a duration of at least one second, such as 90s, 30m, 1h30m or 2d")
    return seconds


def seconds_within(bounds: click.FloatRange | None = None) -> Callable[[str | float], float]:
    """Return the type of a parameter that takes a number of seconds, or a duration with units."""

    def seconds(given: str | float) -> float:
        try:
            value: float | None = float(given)
        except ValueError:
            value = _seconds_of(str(given))
        if value is None:
            raise click.BadParameter(f"{given!r} is neither a number of seconds nor a duration such as 90s, 5m or 2d")
        return value if bounds is None else float(bounds.convert(value, None, None))

    return seconds
