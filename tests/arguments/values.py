"""Odd values, and the values that must work like a given usual one. None of the odd values is a network address."""

from __future__ import annotations

import enum
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace


def subclassed(value):
    return type("Subclass", (type(value),), {})(value)


def member(value):
    """Return a member of a mixed-in enum, whose ``str`` and ``format`` are its name instead of its value."""
    return enum.Enum("Choice", {"ONE": value}, type=type(value)).ONE


# fmt: off
ODD = {
    "None": None, "True": True, "False": False, "an object": object(),
    "0": 0, "-1": -1, "2**31": 2**31, "2**32": 2**32, "2**63": 2**63, "2**64": 2**64, "10**400": 10**400,
    "an int enum": member(30), "30.5": 30.5, "a float subclass": subclassed(30.0), "1e308": 1e308,
    "nan": float("nan"), "inf": float("inf"), "-inf": float("-inf"),
    "a Decimal": Decimal(30), "a Fraction": Fraction(61, 2), "a complex": 1j,
    "a timedelta": timedelta(seconds=30), "timedelta.min": timedelta.min, "timedelta.max": timedelta.max,
    "empty text": "", "null": "null", "digits": "5", "braces": "}{", "a NUL": "a\0b", "a surrogate": "\ud800",
    "long text": "é" * 300, "a str enum": member("choice"),
    "empty bytes": b"", "binary": b"\xff\xff", "a bytes subclass": subclassed(b"sub"), "huge bytes": b"x" * (17 << 20),
    "a bytearray": bytearray(b"ab"), "a memoryview": memoryview(b"ab"), "a Path": Path("odd"),
    "an empty list": [], "[None]": [None], "a nested list": [[]], "[bytearray]": [bytearray(b"ab")],
    "{1: 2}": {1: 2}, "{str: bytearray}": {"a": bytearray(b"ab")}, "a false reading": SimpleNamespace(revision="1"),
}
# fmt: on


def equivalents(name, usual):
    """Return the values, by label, that must have the same outcome as ``usual`` for the parameter ``name``."""
    found = {"subclassed": _converted(usual, subclassed), "as an enum": _converted(usual, member)}
    if "seconds" in name:
        found |= {"as a timedelta": timedelta(seconds=usual), "as a float enum": member(float(usual))}
    elif type(usual) is int and usual > 0:
        found["as a flag"] = enum.IntFlag("Flag", {"ONE": usual}).ONE  # Unlike other ints, a flag is iterable.
    return {label: value for label, value in found.items() if value is not usual}


def _converted(value, convert):
    if type(value) in (bytes, str, int, float):
        return convert(value)
    if type(value) is list:
        return [_converted(each, convert) for each in value]
    if type(value) is dict:
        return {_converted(key, convert): _converted(each, convert) for key, each in value.items()}
    return value
