"""Hides a context variable from the finalizers that the cyclic garbage collector runs, and from the tasks they start.

The collector runs in the context of whichever code it interrupts, and calls ``gc.callbacks`` before and after. The
callback here consists only of built-in functions and iterators. In a Python function, a pending signal handler could
run, and the collector would discard its exception, such as ``KeyboardInterrupt``.
"""

from __future__ import annotations

import gc
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, Token, copy_context
from functools import partial
from itertools import repeat, starmap
from operator import attrgetter, getitem
from threading import get_native_id
from typing import Any, Final

_COLLECTIONS_PER_CHANGE_MAX: Final = 64
"""A change of a context allocates fewer objects than this, and each allocation starts at most one collection."""
_new_copies: Final = partial(deque[Context], maxlen=_COLLECTIONS_PER_CHANGE_MAX)

ContextHistory = defaultdict[int, deque[Context]]
"""The copies of contexts, by thread."""


def new_context_history() -> ContextHistory:
    """Return a place for copies of the contexts that the last collections have interrupted.

    Python 3.11 can start a collection while it copies or changes a context, and holds no reference to the variables
    meanwhile. The copies keep those alive when the callback replaces them.
    """
    return defaultdict(_new_copies)


def release_contexts(history: ContextHistory) -> None:
    """Drop this thread's copies, which form a cycle with their owner. Another thread may still need its own."""
    history.pop(get_native_id(), None)


def hide_from_finalizers(variable: ContextVar[Any], history_attribute: str) -> None:
    """Set ``variable`` to its default, None, during each collection.

    Every other value of it must hold a ``new_context_history`` in ``history_attribute``.
    """
    tokens: list[Token[Any]] = []  # At most one, because collections do not overlap.
    values = _calls(variable.get)
    copies: Iterator[Any] = map(getitem, map(attrgetter(history_attribute), values), _calls(get_native_id))
    keep = map(deque.append, copies, _calls(copy_context))
    hide = map(tokens.append, _calls(variable.set, None))
    restore = map(variable.reset, _calls(tokens.pop))

    class Phases:
        start = _step_if(values, zip(keep, hide, strict=False))
        stop = _step_if(repeat(tokens), restore)

    gc.callbacks.append(partial(getattr, Phases()))  # The first argument of a callback is the name of the phase.


def _calls(function: Callable[..., Any], *arguments: object) -> Iterator[Any]:
    """Return an endless iterator that calls ``function`` for each item."""
    return starmap(function, repeat(arguments))


def _step_if(conditions: Iterator[object], steps: Iterator[object]) -> property:
    """Return a property that takes the next of ``conditions`` and, if that is true, the next of ``steps``."""
    choices = repeat(None), steps
    return property(partial(next, map(next, map(choices.__getitem__, map(bool, conditions)))))
