"""Tells the exceptions that a program's function raises itself from those that interrupt it."""

from __future__ import annotations

import asyncio
import sys
from opcode import opmap
from traceback import walk_tb
from types import FrameType


def is_interruption(error: BaseException) -> bool:
    """Returns whether ``error`` is meant to stop the function from outside, so that no retry may drop it.

    An ``Exception`` never counts, because any ``except Exception`` of the program would drop it too.
    """
    if isinstance(error, Exception):
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(is_interruption(each) for each in error.exceptions)
    cancelled = getattr(sys.modules.get("trio"), "Cancelled", asyncio.CancelledError)
    kinds = (KeyboardInterrupt, GeneratorExit, asyncio.CancelledError, cancelled)
    if isinstance(error, kinds) or isinstance(error.__context__, kinds):  # Many programs answer Ctrl-C with an exit.
        return True
    if any(_is_signal_handler(frame) for frame, _ in walk_tb(error.__traceback__)):
        return True
    # gevent and task queues inject their time limits, which therefore do not start at a ``raise`` statement.
    return not (isinstance(error, SystemExit) or _starts_at_raise(error))


def _is_signal_handler(frame: FrameType) -> bool:
    """A handler gets the interrupted frame as an argument. That identifies it even if it has uninstalled itself.

    The interrupted frame need not be the handler's caller, because the blocking client defers signals.
    """
    values = [each for value in frame.f_locals.values() for each in (value if type(value) is tuple else (value,))]
    return any(type(each) is FrameType for each in values)


def _starts_at_raise(error: BaseException) -> bool:
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return True  # A member of a group may never have been raised.
    return trace.tb_frame.f_code.co_code[trace.tb_lasti : trace.tb_lasti + 1] == bytes([opmap["RAISE_VARARGS"]])
