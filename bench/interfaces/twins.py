"""Coroutines that work with both kinds of router. With a blocking one they never suspend, and need no event loop."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from itertools import islice
from typing import Any, TypeVar

T = TypeVar("T")


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as finished:
        result: T = finished.value
        return result
    raise AssertionError("a blocking call has suspended")


async def result_of(returned: Any) -> Any:
    return await returned if inspect.isawaitable(returned) else returned


async def within(is_blocking: bool, manager: Any, use: Callable[[Any], Any] = lambda _: None) -> Any:
    """Enter ``manager``, and return the result of ``use`` for its object."""
    if is_blocking:
        with manager as entered:
            return await result_of(use(entered))
    async with manager as entered:
        return await result_of(use(entered))


async def everything(is_blocking: bool, stream: Any) -> list[Any]:
    return list(stream) if is_blocking else [each async for each in stream]


async def first(is_blocking: bool, stream: Any, count: int) -> list[Any]:
    return list(islice(stream, count)) if is_blocking else [await anext(stream) for _ in range(count)]
