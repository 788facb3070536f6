"""Polling with a timeout, for tests that wait for other processes. Tests must use this module instead of sleeping."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio

Found = TypeVar("Found")
POLL_SECONDS = 0.02
WAIT_SECONDS_MAX = 90.0
"""Only a failing test waits this long, so the bound leaves room for a busy machine."""


def eventually(check: Callable[[], Found], *, within_seconds: float = WAIT_SECONDS_MAX) -> Found:
    """Call ``check`` until its result is truthy, and return that result. Fails with the last result on a timeout."""
    deadline = time.monotonic() + within_seconds
    while not (found := check()):
        assert time.monotonic() < deadline, f"still {found!r} after {within_seconds} s"
        time.sleep(POLL_SECONDS)
    return found


async def eventually_async(check: Callable[[], Awaitable[Found]], *, within_seconds: float = WAIT_SECONDS_MAX) -> Found:
    """Like ``eventually``, for an async function. Works on both asyncio and trio."""
    deadline = time.monotonic() + within_seconds
    while not (found := await check()):
        assert time.monotonic() < deadline, f"still {found!r} after {within_seconds} s"
        await anyio.sleep(POLL_SECONDS)
    return found
