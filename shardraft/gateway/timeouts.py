"""Ends a request of several steps at its explicit ``timeout``. The router applies a timeout to each step anew."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import anyio

from shardraft.gateway.exchange import HttpRequest, timed_out

_GRACE_SECONDS: Final = 0.1
"""Lets a step that gets no answer fail first, because its error names the cause."""


@contextmanager
def within_timeout(request: HttpRequest) -> Iterator[None]:
    """Cancel the block and raise a 503 if the request's ``timeout`` passes before its response has begun.

    Use it only in a task, and not around the write of a key: a cancelled write may still be applied.
    """
    with anyio.move_on_after(request.seconds_left + _GRACE_SECONDS) as request.timer:
        yield
    if request.timer.cancelled_caught:
        raise timed_out()
