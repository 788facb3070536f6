"""Finds out whether the ``async with`` block that is being entered stays in its task.

Trio can only interrupt a block through a cancel scope, and a generator must not yield inside one (PEP 789): the scope
would cancel whatever the consumer does next, and corrupt the task if another one closes the generator. Python does not
tell a context manager where it is used, so this looks at the calling frames.
"""

from __future__ import annotations

import dis
import sys
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import CodeType, FrameType
from typing import Final

_ENTERING: Final = ("__aenter__", "enter_async_context")
"""The names of the functions that enter an ``async with`` block on behalf of their caller."""
_AFTER_AENTER: Final = 1
"""The argument of the ``GET_AWAITABLE`` instruction that awaits ``__aenter__`` in an ``async with`` statement."""
_AFTER_YIELD: Final = 1
"""The low two bits of the argument of RESUME after a ``yield``, as opposed to an ``await``."""


def block_stays_in_task() -> bool:
    """Returns whether the ``async with`` block that is being entered runs to its end without a generator's ``yield``.

    Only then may a trio cancel scope surround the block. Call this from ``__aenter__``, directly or through plain
    functions.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name not in _ENTERING:
        frame = frame.f_back
    while frame is not None:
        code, caller = frame.f_code, frame.f_back
        if code.co_flags & CO_ASYNC_GENERATOR:
            if not _may_yield_in_block(code, frame.f_lasti):
                return True
            # This generator may yield inside the block. That is safe only under ``asynccontextmanager``, where the
            # block continues in the caller, so the caller's frame is checked next.
            if caller is None or caller.f_code.co_name not in _ENTERING:
                return False
        elif code.co_name not in _ENTERING and code.co_flags & CO_COROUTINE:
            return True
        frame = caller
    return False  # No coroutine encloses the block, so the task ends as soon as it has entered it.


@lru_cache(maxsize=256)
def _may_yield_in_block(code: CodeType, offset: int) -> bool:
    """Returns whether the ``async with`` block that ``code`` enters at bytecode ``offset`` may contain a ``yield``.

    The result is True if there is no ``async with`` statement there, because the block's end is then unknown.
    """
    bytecode = dis.Bytecode(code)
    instructions = list(bytecode)
    awaits = [each for each in instructions if each.opname == "GET_AWAITABLE" and each.offset <= offset]
    if not awaits or awaits[-1].arg != _AFTER_AENTER:
        return True  # An exit stack, or an explicit call of ``__aenter__``.

    def handlers_around(position: int) -> list[int]:
        for entry in bytecode.exception_entries:  # type: ignore[attr-defined]
            if entry.start <= position < entry.end:
                return [entry.target, *handlers_around(entry.target)]
        return []

    # The block is all the code whose exceptions reach the handler that calls ``__aexit__``.
    send = next(each for each in instructions if each.opname == "SEND" and each.offset > awaits[-1].offset)
    first = next(each for each in instructions if each.offset >= send.argval and each.opname != "END_SEND")
    exit_handler = handlers_around(first.offset)[0]
    yields = [each for each in instructions if each.opname == "RESUME" and (each.arg or 0) & 3 == _AFTER_YIELD]
    return any(exit_handler in handlers_around(each.offset) for each in yields)
