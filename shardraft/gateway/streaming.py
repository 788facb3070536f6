"""Begins a stream of server-sent events, and waits for the memory that its large events need."""

from __future__ import annotations

import math
from typing import Final

import anyio

from shardraft.errors import Overloaded
from shardraft.gateway.exchange import EVENTS, HttpRequest

_UNBUFFERED: Final = ((b"x-accel-buffering", b"no"),)
_CAPACITY_POLL_SECONDS: Final = 0.25


async def begin_events(request: HttpRequest) -> None:
    """Send the status and headers, unless they have been sent. The request's ``timeout`` does not end the stream."""
    if request.timer is not None:
        request.timer.deadline = math.inf
    if not request.response_started:
        await request.begin(200, EVENTS, _UNBUFFERED)


async def wait_for_capacity(request: HttpRequest, size: int) -> None:
    """Wait until the request holds ``size`` bytes of ``held_bytes_max``."""
    while True:
        try:
            return request.hold(size)
        except Overloaded:
            await anyio.sleep(_CAPACITY_POLL_SECONDS)
