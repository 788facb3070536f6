"""Opens TCP connections under trio and asyncio, in two steps, so that a timeout need not include the name lookup."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Generic, TypeVar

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
    if len(addresses) == 1:
        return await anyio.connect_tcp(addresses[0], port)
    race: Race[SocketStream] = Race(anyio.aclose_forcefully)
    return await race.run(addresses, lambda address: anyio.connect_tcp(address, port))


class Race(Generic[Opened]):
    """Concurrent attempts to connect. The first result wins, and all others are passed to ``close``."""

    def __init__(self, close: Callable[[Opened], Awaitable[None]]) -> None:
        self._close = close
        self._tasks = anyio.create_task_group()
        self._results: list[Opened] = []
        self._errors: list[Exception] = []

    async def run(self, addresses: list[str], open_one: Callable[[str], Awaitable[Opened]]) -> Opened:
        """Return the first result of ``open_one`` for any of ``addresses``, or of an attempt that was added.

        Each attempt starts when the previous one has failed or is slow. If all raise ``OSError`` or ``ProtocolError``,
        so does this method.
        """
        try:
            async with self._tasks:
                for address in addresses[:-1]:
                    with anyio.move_on_after(NEXT_ADDRESS_SECONDS):
                        await self.add(partial(open_one, address)).wait()
                await self._attempt(partial(open_one, addresses[-1]), anyio.Event())
            if not self._results:
                raise most_specific(self._errors)
            return self._results.pop(0)
        finally:
            self._errors.clear()  # Their tracebacks refer to this object.
            for result in self._results:
                with anyio.CancelScope(shield=True):
                    await self._close(result)

    def add(self, open_one: Callable[[], Awaitable[Opened]]) -> anyio.Event:
        """Start an attempt during ``run``, and return an event that is set if it fails."""
        failed = anyio.Event()
        self._tasks.start_soon(self._attempt, open_one, failed)
        return failed

    async def _attempt(self, open_one: Callable[[], Awaitable[Opened]], failed: anyio.Event) -> None:
        try:
            self._results.append(await open_one())
        except (OSError, ProtocolError) as error:
            self._errors.append(error)
            failed.set()
        else:
            self._tasks.cancel_scope.cancel()
