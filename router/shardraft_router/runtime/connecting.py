"""Opens TCP connections under trio and asyncio, in two steps, so that a timeout need not include the name lookup."""

from __future__ import annotations

from typing import Final

import anyio
import anyio.to_thread
from anyio.abc import SocketStream

from shardraft.platform.names import NameLookup, look_up

_NEXT_ADDRESS_SECONDS: Final = 0.25
"""How long an address is tried alone before the next one is tried as well (RFC 8305)."""


async def find_addresses(name: str) -> list[str]:
    """Return the IP addresses of ``name``. Raises ``OSError``. The lookup continues if this is cancelled."""
    found = look_up(name)
    if isinstance(found, NameLookup):
        # A limiter of its own keeps slow lookups from taking the threads that the program needs.
        found = await anyio.to_thread.run_sync(found.wait, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    # ``getaddrinfo`` reports the interface of a link-local IPv6 address separately.
    hosts = (f"{each[0]}%{each[3]}" if len(each) == 4 and each[3] else each[0] for *_, each in found)
    return list(dict.fromkeys(hosts))


async def connect_to_any(addresses: list[str], port: int) -> SocketStream:
    """Return a connection to the first of ``addresses`` that accepts one. Raises ``OSError``."""
    if len(addresses) == 1:
        return await anyio.connect_tcp(addresses[0], port)
    streams: list[SocketStream] = []
    errors: list[OSError] = []

    async def attempt(address: str, failed: anyio.Event) -> None:
        try:
            streams.append(await anyio.connect_tcp(address, port))
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            tasks.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as tasks:
            for address in addresses:
                failed = anyio.Event()
                tasks.start_soon(attempt, address, failed)
                with anyio.move_on_after(_NEXT_ADDRESS_SECONDS):
                    await failed.wait()
        if not streams:
            raise errors[0]
        return streams.pop(0)
    finally:
        for stream in streams:
            with anyio.CancelScope(shield=True):
                await anyio.aclose_forcefully(stream)
