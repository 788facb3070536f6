"""Logs warnings only after the locks are released, because a log handler may use the store."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shardraft.platform.processes import after_fork_in_child

_DEFERRED: Final[dict[int, list[tuple[str, tuple[object, ...]]]]] = {}
"""The deferred warnings by thread id. Greenlets would share a ``threading.local`` that predates gevent's patch."""
after_fork_in_child(_DEFERRED.clear)


def warn(message: str, *arguments: object) -> None:
    if (deferred := _DEFERRED.get(threading.get_ident())) is None:
        logging.getLogger("shardraft").warning(message, *arguments)
    else:
        deferred.append((message, arguments))


@contextmanager
def deferring_warnings() -> Iterator[None]:
    """Defer this thread's warnings until its outermost such block ends."""
    thread = threading.get_ident()
    is_outermost = thread not in _DEFERRED
    try:
        _DEFERRED.setdefault(thread, [])
        yield
    finally:
        if is_outermost:
            for message, arguments in _DEFERRED.pop(thread, []):
                warn(message, *arguments)
