"""Checks whether the arguments of a call fit the signature of a command."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import lru_cache
from traceback import walk_tb
from typing import Any, Final

_CACHED_SHAPES_MAX: Final = 256


class CommandSignature:
    """The parameters of one command of ``cls``.

    The writer and every local copy use the same check. So a copy with the writer's class can run every checked call.
    """

    def __init__(self, cls: type[Any], method: Callable[..., Any]) -> None:
        self._cls = cls
        self._method = method
        self._outer = inspect.signature(method, follow_wrapped=False)
        self._inner = inspect.signature(method)
        self._mismatches = lru_cache(_CACHED_SHAPES_MAX)(self._bind)

    def mismatch(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> str:
        """Return why the call does not fit, or "" if it fits."""
        outer, inner = self._mismatches(len(arguments), tuple(keywords))
        return outer or (inner if inner and not self._decorator_adapts(arguments, keywords) else "")

    def is_omitted(self, name: str, count: int) -> bool:
        """Returns whether the command has a parameter ``name`` that ``count`` positional arguments do not fill."""
        parameter = self._inner.parameters.get(name)
        if parameter is None:
            return False
        return parameter.kind is parameter.KEYWORD_ONLY or list(self._inner.parameters).index(name) > count

    def _bind(self, count: int, names: tuple[str, ...]) -> tuple[str, str]:
        return _mismatch(self._outer, count, names), _mismatch(self._inner, count, names)

    def _decorator_adapts(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> bool:
        """Returns whether a decorator makes the call fit the method that it wraps, by adding or removing arguments.

        No signature shows that, so the call is tried on a new instance. Commands have no effect outside their instance.
        """
        try:
            self._method(self._cls(), *deepcopy(arguments), **deepcopy(keywords))
        except TypeError as error:
            code = getattr(inspect.unwrap(self._method), "__code__", None)
            return any(frame.f_code is code for frame, _ in walk_tb(error.__traceback__))
        except Exception:
            return True
        return True


def _mismatch(signature: inspect.Signature, count: int, names: tuple[str, ...]) -> str:
    try:
        signature.bind(None, *[None] * count, **dict.fromkeys(names))
    except TypeError as error:
        return str(error)
    return ""
