"""Finds the coroutines of a transaction that its function did not await. Python itself only warns about them."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import wraps
from types import CoroutineType
from typing import Any, Final, TypeAlias, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Any])
Coroutines: TypeAlias = "list[CoroutineType[Any, Any, Any]]"
_WRITES: Final = ("add", "delete_prefix")


def must_be_awaited(method: Method) -> Method:
    """Make an async method append each of its coroutines to the ``_coroutines`` of its object."""

    @wraps(method)
    def create(self: Any, /, *arguments: Any, **named: Any) -> Any:
        coroutine = method(self, *arguments, **named)
        self._coroutines.append(coroutine)
        return coroutine

    return cast(Method, create)


def refuse_unawaited(coroutines: Coroutines, has_writes: bool) -> None:
    """Raise ``TypeError`` if the commit would lack a write, or would write after a read that never ran."""
    unfinished = [each for each in coroutines if each.cr_frame is not None]
    if not unfinished:
        return
    unstarted = [each for each in unfinished if inspect.getcoroutinestate(each) == inspect.CORO_CREATED]
    if unstarted:
        # The function has withdrawn a call whose task it cancelled before the task's first step.
        withdrawn = _coroutines_of_cancelled_tasks().intersection(unstarted)
        unfinished = [each for each in unfinished if each not in withdrawn]
        unstarted = [each for each in unstarted if each not in withdrawn]
    mistakes = [each for each in unfinished if each.__name__ in _WRITES] or (unstarted if has_writes else [])
    if mistakes:
        for coroutine in unstarted:
            coroutine.close()  # The error replaces Python's warning.
        name = mistakes[0].__name__
        raise TypeError(
            f"the function returned before transaction.{name}() had run: write `await transaction.{name}(...)`. "
            "Nothing was written"
        )


def _coroutines_of_cancelled_tasks() -> set[object]:
    try:
        return {task.get_coro() for task in asyncio.all_tasks() if task.cancelling()}
    except RuntimeError:  # No asyncio loop is running. Under trio, a function cannot return before its tasks.
        return set()
