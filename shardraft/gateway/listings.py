"""Limits the concurrent list requests of a gateway, and with them the pages of keys that it has in memory."""

from __future__ import annotations

from typing import Final

import anyio

from shardraft.errors import Overloaded

WAIT_SECONDS_DEFAULT: Final = 10.0
CALM_SECONDS: Final = 3.0
"""An overload ends after this long without a late or refused request."""


class ListingSlots:
    """A queue for ``count`` slots, in the order of arrival.

    The hosts never see this queue, so it sheds load itself, as they do (docs/protocol/overload.md). Once a request has
    waited for most of its timeout, new requests wait only for a third of theirs. Otherwise each would get its slot just
    before its caller gives up.
    """

    def __init__(self, count: int) -> None:
        self._slots = anyio.Semaphore(count)
        self._overloaded_until = float("-inf")

    async def acquire(self, timeout_seconds: float | None, continues: bool) -> None:
        """Take a slot, or raise ``Overloaded``. A request that ``continues`` a list may wait for its whole timeout."""
        if self._slots.value:
            self._slots.acquire_nowait()  # Saves a timer and a pass of the event loop.
            return
        began, timeout = anyio.current_time(), timeout_seconds or WAIT_SECONDS_DEFAULT
        is_shedding = began < self._overloaded_until and not continues
        with anyio.move_on_after(timeout / 3 if is_shedding else timeout) as waiting:
            await self._slots.acquire()
        now = anyio.current_time()
        if waiting.cancelled_caught or now - began > timeout * 3 / 4:
            self._overloaded_until = now + CALM_SECONDS
        if waiting.cancelled_caught:
            raise Overloaded("timed out: too many concurrent list requests")

    def release(self) -> None:
        self._slots.release()
