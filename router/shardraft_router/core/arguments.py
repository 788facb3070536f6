"""Checks the types of callers' arguments, and converts them to exact built-in types.

Requests are encoded in a flush that all callers share, where an exception stops the router. So a call converts its
arguments before it changes any shared state. The converters take ``Given``, so that both builds raise the same errors.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from math import inf
from numbers import Real
from typing import Any, Final, TypeAlias, TypeVar

Given: TypeAlias = Any
"""An argument from a caller that has not been checked yet.

It is ``Any`` because a compiled function that is declared to take bytes rejects other types by itself, with an
unhelpful error message.
"""
Duration: TypeAlias = float | timedelta
"""A number of seconds, or a ``timedelta``."""
Default = TypeVar("Default")

_CONVERSIONS: Final[dict[Any, str]] = {bytes: "__bytes__", str: "__str__", int: "__int__", float: "__float__"}


def plain(given: Given) -> Any:
    """Convert an instance of a subclass of bytes, str, int or float to its base. Other values, and bools, stay."""
    kind = type(given)
    if given is None or kind in _CONVERSIONS or kind is bool:
        return given
    for base, method in _CONVERSIONS.items():
        if issubclass(kind, base):
            return getattr(base, method)(given)  # The subclass's own method may differ: an enum's returns its name.
        if isinstance(given, base):
            return base(given)  # A proxy, such as Django's SimpleLazyObject.
    return given


def text_of(given: Given, name: str) -> str:
    """Return the argument ``name`` as a str, or raise TypeError."""
    text = plain(given)
    if not isinstance(text, str):
        raise _wrong_type(given, name, "a str")
    return text


def int_of(given: Given, name: str) -> int:
    """Return the argument ``name`` as an int, or raise TypeError, also for a bool."""
    number = given if type(given) is int else plain(given)
    if type(number) is not int:
        raise _wrong_type(given, name, "an int")
    return number


def strict_seconds_of(given: Given, name: str) -> float:
    """Return a TTL or an age in seconds. Raises TypeError unless it is an int, a float or a timedelta."""
    seconds = given if type(given) is float or type(given) is int else plain(given)
    if type(seconds) is float:
        return seconds
    if type(seconds) is int:
        return _float_of(seconds)
    if isinstance(given, timedelta):
        return _float_of(given.total_seconds())
    raise _wrong_type(given, name, "a number of seconds or a timedelta")


def seconds_of(given: Given, name: str) -> float:
    """Return a time limit in seconds. It may be any real number, such as ``numpy.float32`` or False, or a timedelta."""
    if type(given) is float:
        return given
    if type(given) is int:
        return _float_of(given)
    is_real = isinstance(given, Real)
    return _float_of(plain(given)) if is_real else strict_seconds_of(given, name)


def _float_of(number: Given) -> float:
    try:
        return float(number)
    except OverflowError:
        return inf if number > 0 else -inf


def iterator_of(given: Given, name: str) -> Iterator[Any]:
    """Return an iterator over the argument ``name``, or raise TypeError."""
    try:
        iterator: Iterator[Any] = iter(given)
    except TypeError as error:
        raise _wrong_type(given, name, "a collection") from error
    return iterator


def check_callable(given: Given, name: str) -> None:
    """Raise TypeError unless the argument ``name`` can be called."""
    if not callable(given):
        raise _wrong_type(given, name, "callable")


def _wrong_type(given: Given, name: str, expected: str) -> TypeError:
    return TypeError(f"{name} must be {expected}, not {type(given).__name__}")
