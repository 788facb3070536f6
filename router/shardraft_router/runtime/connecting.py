"""Opens TCP connections under trio and asyncio, in two steps, so that a timeout need not include the name lookup."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio
import anyio.to_thread
from anyio.abc import SocketStream

from shardraft.errors import ProtocolError
from shardraft.platform.names import NEXT_ADDRESS_SECONDS, NameLookup, hosts_in, look_up, most_specific

Opened = TypeVar("Opened")


async def find_addresses(name: str) -> list[str]:
    """Return the IP addresses of ``name``. Raises ``OSError``. The lookup continues if this is cancelled."""
    found = look_up(name)
    if isinstance(found, NameLookup):
        # A limiter of its own keeps slow lookups from taking the threads that the program needs.
        found = await anyio.to_thread.run_sync(found.wait, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    return hosts_in(found)


async def connect_to_any(addresses: list[str], port: int) -> SocketStream:
    """Return a connection to the first of ``addresses`` that accepts one. Raises ``OSError``."""
    return await open_any(addresses, lambda address: anyio.connect_tcp(address, port), anyio.aclose_forcefully)


async def open_any(
    addresses: list[str], open_one: Callable[[str], Awaitable[Opened]], close: Callable[[Opened], Awaitable[None]]
) -> Opened:
    """Return the first result of ``open_one`` for any of ``addresses``, and ``close`` all other results.

    Each attempt starts when the previous one has failed or is slow. If all raise ``OSError`` or ``ProtocolError``, so
    does this function.
    """
    if len(addresses) == 1:
        return await open_one(addresses[0])
    results: list[Opened] = []
    errors: list[Exception] = []

    async def attempt(address: str, failed: anyio.Event) -> None:
        try:
            results.append(await open_one(address))
        except (OSError, ProtocolError) as error:
            errors.append(error)
            failed.set()
        else:
            tasks.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as tasks:
            for address in addresses:
                failed = anyio.Event()
                tasks.start_soon(attempt, address, failed)
                with anyio.move_on_after(NEXT_ADDRESS_SECONDS):
                    await failed.wait()
        if not results:
            raise most_specific(errors)
        return results.pop(0)
    finally:
        for result in results:
            with anyio.CancelScope(shield=True):
                await close(result)
