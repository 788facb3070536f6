"""Parses and prints the TIME of ``--at``, ``--before``, ``--since`` and ``--until``, as Unix time in microseconds."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Final

import click

from shardraft.archiving.dates import EPOCH, MICROSECOND
from shardraft.archiving.dates import format_time as format_time
from shardraft.cli.common.durations import duration

_DATE: Final = r"\d{4}-?(?:\d\d-?\d\d|W\d\d-?\d)"
_DATE_AND_TIME: Final = _DATE + r"[T ]\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?(?:Z|[-+]\d\d(?::?\d\d)?)?"
"""Stricter than ``fromisoformat``, which would read 14:30.5 as 14:30:00.5, and 2026-03-01+02:00 as two o'clock."""
_RANGE: Final = _DATE + r"[T ](\d\d)(?::?(\d\d))?(:?\d\d(?:[.,]\d+)?)?( ?)- ?(\d\d?)(?::?(\d\d))?(:\d\d)?"
_WESTERN_ZONE_MINUTES_MAX: Final = 12 * 60
_OVERNIGHT_MINUTES_MAX: Final = 3 * 60
"""A longer range across midnight, such as 23:00-05:00, is more likely a time with its zone."""
_FORMS: Final = "give a date and time such as 2026-03-01T14:30:00Z, a duration ago such as 10m, or latest"


def parse_time(text: str, now_us: int) -> int | None:
    """Return the time that ``text`` names, or None for ``latest``. Raises ``click.UsageError``.

    A time without a zone is local.
    """
    given = re.sub(r" (?=[-+]\d)", "", re.sub(r" ?(UTC|Z)$", "Z", text.strip().upper()))
    if given == "LATEST":
        return None
    if re.fullmatch(_DATE, given) or re.fullmatch(r"\d\d?:[\d:.]+Z?", given):
        raise click.UsageError(f"the time {text!r} is ambiguous, because it lacks the day or the time of day: {_FORMS}")
    if _is_range(text.strip().upper()):
        raise click.UsageError(
            f"{text!r} reads as a range, but one time is needed: give a range with --since and --until, or a time "
            "with its zone as in 2026-03-01T09:00-10:00"
        )
    try:
        if re.fullmatch(_DATE_AND_TIME, given):
            moment = _with_zone(datetime.fromisoformat(given), text)
        else:
            ago = timedelta(seconds=duration(text.strip().removesuffix(" ago")))
            moment = EPOCH + now_us * MICROSECOND - ago
        return (moment.astimezone() - EPOCH) // MICROSECOND
    except (ValueError, OverflowError, click.BadParameter):
        raise click.UsageError(f"{text!r} is not a time: {_FORMS}") from None


def parse_period(since: str | None, until: str | None, now_us: int) -> tuple[int | None, int | None]:
    """Return the times of ``--since``, by default 0, and ``--until``. None stands for ``latest``."""
    since_us = 0 if since is None else parse_time(since, now_us)
    until_us = None if until is None else parse_time(until, now_us)
    if since is not None and since_us is not None and until_us is not None and since_us > until_us:
        raise click.UsageError(f"--since {format_time(since_us)} is later than --until {format_time(until_us)}")
    return since_us, until_us


def _is_range(text: str) -> bool:
    """Return whether what follows a minus sign is more likely the end of a range, as in 14:00-15:00, than a zone."""
    match = re.fullmatch(_RANGE, text)
    if match is None:
        return False
    hour, minute, seconds, space, end_hour, end_minute, end_seconds = match.groups()
    start, end = int(hour) * 60 + int(minute or 0), int(end_hour) * 60 + int(end_minute or 0)
    if end > _WESTERN_ZONE_MINUTES_MAX or end_seconds or "- " in text:
        return True
    if seconds or space or "T" in text:  # These are the forms in which programs print a zone.
        return False
    return start < end or end + 24 * 60 - start <= _OVERNIGHT_MINUTES_MAX


def _with_zone(moment: datetime, text: str) -> datetime:
    if moment.tzinfo is not None:
        return moment
    first, second = moment.astimezone(), moment.replace(fold=1).astimezone()
    if first != second:
        raise click.UsageError(
            f"the time {text!r} is ambiguous, because the local clocks changed then: "
            f"give {first.isoformat()} or {second.isoformat()}"
        )
    return first


def format_uncertainty(uncertainty_us: int) -> str:
    """Return a duration in seconds, rounded up to milliseconds because it is an upper bound."""
    return f"{-(-uncertainty_us // 1000) / 1000:.3f} s"
