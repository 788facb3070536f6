"""Reads limits and timeouts from a TOML file, which has one table for each part of ``HostConfig``."""

from __future__ import annotations

import difflib
import re
import tomllib
import unicodedata
from decimal import Decimal
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft.config import CLIENT_FRAME_BYTES_MAX, KEY_BYTES_STORED_MAX, HostConfig, Limits
from shardraft.errors import InvalidArgument
from shardraft.text_files import decode_text

CONFIG_BYTES_MAX: Final = 1 << 20
CONFIG_DEPTH_MAX: Final = 32

_TOO_DEEP: Final = f"the file exceeds the limit of {CONFIG_DEPTH_MAX} nesting levels"
LEARNER_STATE_BYTES_MAX: Final = 128 << 30
"""A learner's default quota. Existing learners may have grown to this size, so less would pause them."""
_DEFAULTS: Final = HostConfig()
_NAMES: Final = {
    part.name: [field.name for field in attrs.fields(type(getattr(_DEFAULTS, part.name)))]
    for part in attrs.fields(HostConfig)
}
_ALL_TABLES: Final = "there are " + ", ".join(f"[{table}]" for table in _NAMES)
_UNITS: Final[dict[str, tuple[str, float]]] = {
    **dict.fromkeys(("b", "byte", "bytes"), ("bytes", 1)),
    **{unit: ("bytes", 1000**power) for power, unit in enumerate(("kb", "mb", "gb", "tb"), 1)},
    **{unit: ("bytes", 1024**power) for power, unit in enumerate(("kib", "mib", "gib", "tib"), 1)},
    "us": ("milliseconds", 0.001),
    **dict.fromkeys(("ms", "millis", "milliseconds"), ("milliseconds", 1)),
    **dict.fromkeys(("s", "sec", "secs", "seconds"), ("milliseconds", 1000)),
    **dict.fromkeys(("min", "minutes"), ("milliseconds", 60_000)),
    **dict.fromkeys(("h", "hours"), ("milliseconds", 3_600_000)),
}
"""Maps a unit that a user might write to the settings' base unit and a factor. Used only for hints in errors."""


def default_config(processes: int, *, is_learner: bool = False) -> HostConfig:
    """Return the defaults for each of ``processes`` that share a disk and a network interface.

    All processes see the same free space, so the reserves must cover what all of them are writing.
    """
    limits = _DEFAULTS.limits
    shared = limits.replace(
        state_bytes_max=LEARNER_STATE_BYTES_MAX if is_learner else limits.state_bytes_max,
        disk_free_bytes_min=limits.disk_free_bytes_min * processes,
        disk_regained_bytes=limits.disk_regained_bytes * processes,
        delete_free_bytes_min=limits.delete_free_bytes_min * processes,
        snapshot_bytes_per_second_max=limits.snapshot_bytes_per_second_max // processes,
    )
    return attrs.evolve(_DEFAULTS, limits=shared)


def read_config(path: Path, processes: int = 1, *, is_learner: bool = False) -> HostConfig:
    """Return the default configuration for ``processes``, overridden by the settings in the file.

    Raises ``InvalidArgument``, naming the file and the problem, for invalid TOML, an unknown table or setting, or an
    invalid value.
    """
    try:
        text = _text_of(path)
        _check_depth(text)
        tables = tomllib.loads(text)
        for table, values in tables.items():
            _check_table(table, values)
        _raise_limits_for_values(tables.get("limits", {}))
        defaults = default_config(processes, is_learner=is_learner)
        if processes > 1 and (reserve := tables.get("limits", {}).get("disk_free_bytes_min")):
            # A file that is valid for one process must stay valid.
            lowered = max(_DEFAULTS.limits.delete_free_bytes_min, reserve // 4)
            tables["limits"].setdefault("delete_free_bytes_min", min(defaults.limits.delete_free_bytes_min, lowered))
        parts = {table: attrs.evolve(getattr(defaults, table), **values) for table, values in tables.items()}
        return attrs.evolve(defaults, **parts)
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgument(
            f"{path}: {_character_in_line(text, error) or _unit_in_line(text, error) or error}"
        ) from error
    except RecursionError:  # Multi-line strings can hide brackets from _check_depth.
        raise InvalidArgument(f"{path}: {_TOO_DEEP}") from None
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"{path}: {error}") from error


def _text_of(path: Path) -> str:
    with path.open("rb") as file:
        data = file.read(CONFIG_BYTES_MAX + 1)
    if len(data) > CONFIG_BYTES_MAX:
        raise ValueError(f"the file exceeds the limit of {CONFIG_BYTES_MAX} bytes for a configuration")
    return decode_text(data)


def _check_depth(text: str) -> None:
    """Reject deep nesting, because the parser recurses on brackets and needs quadratic memory for dotted keys."""
    structure = re.sub(r"""#.*|"(?:[^"\\\n]|\\.)*+"?|'[^'\n]*'?""", "", text)
    depths = accumulate(1 if bracket in "[{" else -1 for bracket in re.findall(r"[][{}]", structure))
    dots = (key.count(".") for key in re.split(r"[\n,=]", structure))
    if max(0, *depths, *dots) > CONFIG_DEPTH_MAX:
        raise ValueError(_TOO_DEEP)


def _check_table(table: str, values: Any) -> None:
    if not isinstance(values, dict):
        if table in _NAMES:
            raise ValueError(f"{table} is a table: write [{table}] above its values")
        raise ValueError(_unknown(table, values, ""))
    if table not in _NAMES:
        near = difflib.get_close_matches(table.lower(), _NAMES, n=1)
        raise ValueError(f"no such table: {table}; " + (f"did you mean {near[0]}?" if near else _ALL_TABLES))
    for name, value in values.items():
        if name not in _NAMES[table]:
            raise ValueError(_unknown(name, value, table))
        if not isinstance(value, int) or isinstance(value, bool):
            raise ValueError(f"{name} in [{table}] is a whole number, not {value!r}{_write_instead(name, str(value))}")


def _unknown(name: str, value: object, table: str) -> str:
    """Return the error message for an unknown setting in ``table``, suggesting the right table, unit or spelling."""
    tables = {known: owner for owner, names in _NAMES.items() for known in names}
    tables |= dict.fromkeys(_NAMES.get(table, ()), table)
    owner = tables.get(name)
    if owner:
        return f"{name} belongs in [{owner}]: write it below a line [{owner}]"
    words, unit = _split(name)
    alike = [
        known for known in tables if _split(known)[0] == words and _family(unit) in ("", _family(_split(known)[1]))
    ]
    near = alike if len(alike) == 1 else difflib.get_close_matches(name, alike or tables, n=1)
    wrong = f"no such name in [{table}]: {name}" if table else f"no such {'name' if near else 'table'}: {name}"
    if not near:
        return wrong if table else f"{wrong}; {_ALL_TABLES}"
    where = "" if tables[near[0]] == table else f" in [{tables[near[0]]}]"
    if unit and _UNITS[unit][1] != 1 and (instead := _write_instead(near[0], f"{value}{unit}")):
        return wrong + instead + where
    return f"{wrong}; did you mean {near[0]}{where}?"


def _split(name: str) -> tuple[set[str], str]:
    """Split a setting's name into its significant words and its unit ("" if it has none)."""
    words = [word for word in re.split(r"[_-]", name.lower()) if word not in ("max", "min", "size")]
    return {word for word in words if word not in _UNITS}, next((word for word in words if word in _UNITS), "")


def _family(unit: str) -> str:
    return _UNITS[unit][0] if unit else ""


def _write_instead(name: str, amount: str) -> str:
    """Return a hint that converts an amount like "4 MiB" or "0.5s" to the unit of setting ``name``, or ""."""
    family = _family(_split(name)[1])
    found = re.fullmatch(r"(\d+(?:\.\d+)?) *([a-z]+)", amount.lower().strip())
    if not family or not found:
        return ""
    unit = {"k": "kib", "m": "mib" if family == "bytes" else "min", "g": "gib"}.get(found[2], found[2])
    if unit not in _UNITS or _family(unit) != family:
        return f"; the unit is {family}"
    exact = Decimal(found[1]) * Decimal(_UNITS[unit][1])
    # A size is rounded down, because "8.8 MiB" would otherwise exceed the ceiling of value_bytes_max by one byte.
    converted = int(exact) if family == "bytes" else round(exact)
    return f"; the unit is {family}: write {name} = {converted:_}"


def _character_in_line(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return a hint if the line of the TOML error has a character that is not ASCII, or else "".

    Text that is copied from a web page may have no-break spaces or dashes, which look like their ASCII counterparts.
    """
    position = re.search(r"at line (\d+)", str(error))
    found = position and re.match(r"[^#]*?([^\x00-\x7f])", text.split("\n")[int(position[1]) - 1])
    if not position or not found:
        return ""
    character = f"U+{ord(found[1]):04X} {unicodedata.name(found[1], '')}".rstrip()
    return f"line {position[1]}, column {found.end()}: the character {character} is not allowed: retype it in ASCII"


def _unit_in_line(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return a hint if the TOML error is caused by a value with a unit, such as ``heartbeat_ms = 2s``, or else "".

    The parser itself reports only the position.
    """
    position = re.search(r"at line (\d+)", str(error))
    found = position and re.match(r"\s*(\w+)\s*=([^#]*)", text.split("\n")[int(position[1]) - 1])
    if not position or not found or not (instead := _write_instead(found[1], found[2])):
        return ""
    return f"line {position[1]}: {found[1]} is a whole number, not {found[2].strip()}{instead}"


def _raise_limits_for_values(limits: dict[str, int]) -> None:
    """Increase the default of ``batch_bytes_max`` to fit a larger ``value_bytes_max``.

    A value must fit into a write batch and into a scan page. Raises ``ValueError`` if such a page would be too large
    for clients.
    """
    defaults = _DEFAULTS.limits
    value_bytes = limits.get("value_bytes_max", 0)
    if value_bytes <= defaults.value_bytes_max:
        return
    most = CLIENT_FRAME_BYTES_MAX * 4 // 5 - limits.get("page_bytes_max", defaults.page_bytes_max)
    if value_bytes > most > 0:
        raise ValueError(f"value_bytes_max must be at most {most}: no client takes a page with a larger value")
    limits.setdefault("batch_bytes_max", _batch_bytes_for(value_bytes))


def _batch_bytes_for(value_bytes: int) -> int:
    return max(_DEFAULTS.limits.batch_bytes_max, value_bytes + KEY_BYTES_STORED_MAX)


def limits_without_effect(limits: Limits) -> dict[str, int]:
    """Return the settings that allow more than any client sends, each with the highest value that has an effect."""
    effective = {
        "key_bytes_max": _DEFAULTS.limits.key_bytes_max,
        "batch_operations_max": _DEFAULTS.limits.batch_operations_max,
        "batch_bytes_max": _batch_bytes_for(limits.value_bytes_max),
    }
    return {name: highest for name, highest in effective.items() if getattr(limits, name) > highest}
