"""Errors that name the remedy when a program uses the async client like the blocking one, or the reverse.

The decorators add their methods at run time only, so type checkers still report these mistakes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NoReturn, TypeVar

Class = TypeVar("Class", bound=type[Any])

_USE_BLOCKING: Final = "or import open_router from shardraft_router.blocking, which needs no event loop"
_USE_ASYNC: Final = "or import open_router from shardraft_router, which does not block the event loop"


def async_only(cls: Class) -> Class:
    """Make ``with`` and ``for`` raise a helpful ``TypeError`` on a class that supports only their async forms."""
    subject = f"this {_name_of(cls)} belongs to the async client"
    if hasattr(cls, "__aenter__"):
        cls.__enter__ = cls.__exit__ = _refusal(f"{subject}: write `async with` instead of `with`, {_USE_BLOCKING}")
    if hasattr(cls, "__anext__"):
        cls.__iter__ = _refusal(f"{subject}: iterate with `async for`, {_USE_BLOCKING}")
    return cls


def blocking_only(cls: Class) -> Class:
    """Make ``async with`` and ``async for`` raise a helpful ``TypeError`` on a class that supports only plain forms."""
    subject = f"this {_name_of(cls)} belongs to the blocking client"
    if hasattr(cls, "__enter__"):
        cls.__aenter__ = cls.__aexit__ = _refusal(f"{subject}: write `with` instead of `async with`, {_USE_ASYNC}")
    if hasattr(cls, "__next__"):
        cls.__aiter__ = _refusal(f"{subject}: write `for` instead of `async for`, {_USE_ASYNC}")
    return cls


def not_async_error() -> TypeError:
    """Return the error for an async transaction whose function is not async."""
    return TypeError(f"a transaction of the async client takes an async function: write `async def`, {_USE_BLOCKING}")


def _name_of(cls: type[Any]) -> str:
    return cls.__name__.removeprefix("_").removeprefix("Blocking").removeprefix("Shared")


def _refusal(message: str) -> Callable[..., NoReturn]:
    def refuse(*_: object) -> NoReturn:
        raise TypeError(message)

    return refuse
