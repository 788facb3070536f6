"""Parameter types for durations with units, such as ``1h30m``."""

from __future__ import annotations

import re
from typing import Any, Final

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


class Seconds(click.ParamType):
    """A number of seconds or a duration with units, which ``bounds`` then checks."""

    name = "seconds"

    def __init__(self, bounds: click.ParamType = click.FLOAT) -> None:
        self._bounds = bounds

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds: float | None = float(value)
        except ValueError:
            seconds = _seconds_of(value)
        if seconds is None:
            self.fail(f"{value!r} is neither a number of seconds nor a duration such as 90s, 5m or 2d", param, ctx)
        return self._bounds.convert(seconds, param, ctx)
