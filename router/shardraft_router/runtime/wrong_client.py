"""Errors that name the remedy when a program uses the async client like the blocking one, or the reverse.

The decorators add their methods at run time only, so type checkers still report these mistakes. No class gets an
``__await__`` that raises, because frameworks await every object that has one.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import FrameType
from typing import Any, Final, NoReturn, TypeVar

Class = TypeVar("Class", bound=type[Any])

_USE_BLOCKING: Final = "or import open_router from shardraft_router.blocking, which needs no event loop"
_USE_ASYNC: Final = "or import open_router from shardraft_router, which does not block the event loop"
_REMOVE_AWAIT: Final = (
    "belongs to the blocking client: remove `await`, or enter shardraft.open_router(...) or shardraft.open_local(...) "
    "with `async with`, which returns an async router"
)
_MAY_AWAIT: Final = CO_COROUTINE | CO_ASYNC_GENERATOR
_CACHE: Final = dis.opmap.get("CACHE")
_GET_AWAITABLE: Final = dis.opmap.get("GET_AWAITABLE")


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


def refuse_await(name: str, problem: str = _REMOVE_AWAIT) -> None:
    """Raise ``TypeError`` if the program awaits the call of the plain function ``name``, which calls this first.

    Results such as bytes and None cannot explain why they are not awaitable, so this looks at the program's bytecode.
    If it does not recognize the bytecode, the call runs, and Python raises its own error afterwards.
    """
    try:
        frame = sys._getframe(2)
    except ValueError:  # The interpreter is the caller, as for an ``atexit`` handler.
        return
    if frame.f_code.co_flags & _MAY_AWAIT and _awaits_next(frame) and _is_calling(frame, name):
        raise TypeError(f"{name}() {problem}")


def _awaits_next(frame: FrameType) -> bool:
    """Returns whether the instruction after the current one is an ``await``, not the start of an ``async with``."""
    code = frame.f_code.co_code
    for offset in range(frame.f_lasti + 2, len(code), 2):
        if code[offset] != _CACHE:
            return code[offset] == _GET_AWAITABLE and code[offset + 1] == 0
    return False


def _is_calling(frame: FrameType, name: str) -> bool:
    """Returns whether the current instruction calls ``name`` directly.

    It may instead call C code, which has no frame, and which calls ``name`` and then returns something awaitable. The
    source range of a call begins where that of its function does.
    """
    done = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    return any(each.argval == name and _start_of(each) == _start_of(done[-1]) for each in done)


def _start_of(instruction: dis.Instruction) -> tuple[int | None, int | None] | None:
    positions = instruction.positions
    return None if positions is None else (positions.lineno, positions.col_offset)


def _name_of(cls: type[Any]) -> str:
    return cls.__name__.removeprefix("_").removeprefix("Blocking").removeprefix("Shared")


def _refusal(message: str) -> Callable[..., NoReturn]:
    def refuse(*_: object) -> NoReturn:
        raise TypeError(message)

    return refuse
