"""Logs warnings only after the locks are released, because a log handler may use the store."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_THREAD: Final = threading.local()


def warn(message: str, *arguments: object) -> None:
    if (deferred := getattr(_THREAD, "deferred", None)) is None:
        logging.getLogger("shardraft").warning(message, *arguments)
    else:
        deferred.append((message, *arguments))


@contextmanager
def deferring_warnings() -> Iterator[None]:
    """Defer this thread's warnings until its outermost such block ends."""
    outer, _THREAD.deferred = getattr(_THREAD, "deferred", None), []
    try:
        yield
    finally:
        deferred, _THREAD.deferred = _THREAD.deferred, outer
        for warning in deferred:
            warn(*warning)
