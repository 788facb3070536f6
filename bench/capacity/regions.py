"""Where the reads of a client go when the cluster spans three regions.

A member in another region than the client advertises a relay that delays all data, which needs no privileges. A relay
cannot tell who connects to it. So each client region gets its own cluster, and that cluster has a single voter.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack, ExitStack, suppress

from bench.capacity.callers import DATA, KEYS, TIMEOUT_SECONDS
from bench.capacity.clients import SETTLE_SECONDS, add_router, read_steadily
from bench.capacity.clusters import Members, free_addresses
from bench.harness.launching import LOOPBACK
from shardraft_router import Stale, blocking

ROUND_TRIPS_MS = {
    "America": {"America": 0, "Europe": 80, "Asia": 300},
    "Europe": {"America": 80, "Europe": 0, "Asia": 160},
    "Asia": {"America": 300, "Europe": 160, "Asia": 0},
}
_MEMBERS = {1: ("America", 0), 101: ("Europe", 1), 102: ("Asia", 1), 201: ("Asia", 102)}
"""The region and the parent of each member. The voter has no parent."""
_ROUTERS = 8
_READ_PERIOD_SECONDS = 0.05


class Relay:
    """Forwards connections to ``address``, with a delay of ``delay_seconds`` in each direction."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.delay_seconds = 0.0

    async def listen(self, stack: AsyncExitStack) -> str:
        server = await asyncio.start_server(self._serve, LOOPBACK, 0)
        stack.callback(server.close)
        return f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.11 logs an error for a connection handler that is cancelled when the event loop ends.
        with suppress(OSError, asyncio.CancelledError), ExitStack() as stack:
            stack.callback(writer.close)
            await asyncio.sleep(2 * self.delay_seconds)  # The TCP handshake.
            far_reader, far_writer = await asyncio.open_connection(*self._address.split(":"))
            stack.callback(far_writer.close)
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def deliver(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        while data := await reader.read(1 << 16):
            asyncio.get_running_loop().call_later(self.delay_seconds, deliver, data)
        await asyncio.sleep(self.delay_seconds + 0.001)
        writer.close()


def _start(members: Members, listening: dict[int, str], advertised: dict[int, str]) -> None:
    """Start the members one by one, and wait until each serves the data."""
    for member, (_, parent) in _MEMBERS.items():
        address = advertised[member]
        options = [f"--parent={advertised[parent]}"] if parent else [f"--peer=1={address}", "--shards=8"]
        members.start("learner" if parent else "host", member, listening[member], f"--advertise={address}", *options)
        with blocking.open_router(address, timeout_seconds=TIMEOUT_SECONDS) as router:
            if not parent:
                router.put_many(DATA)
            router.prefer(address)

            def is_serving(address: str = address) -> bool:
                readings = [router.read(key, Stale()) for key in KEYS[:50]]
                return all(each.value and each.served_by == address for each in readings)

            members.wait_until(is_serving, f"the data at member {member}")


async def local_shares(region: str, seconds: float) -> tuple[float, float]:
    """Return the share of ``Stale()`` reads answered in ``region``, and of an in-memory replica's reads from memory.

    The routers know only the voter's address. Their first ``SETTLE_SECONDS`` are not counted.
    """
    async with AsyncExitStack() as stack:
        listening = dict(zip(_MEMBERS, free_addresses(len(_MEMBERS)), strict=True))
        relays = {member: Relay(listening[member]) for member, (home, _) in _MEMBERS.items() if home != region}
        advertised = listening | {member: await relay.listen(stack) for member, relay in relays.items()}
        await asyncio.to_thread(_start, Members(stack.enter_context(ExitStack())), listening, advertised)
        for member, relay in relays.items():
            relay.delay_seconds = ROUND_TRIPS_MS[region][_MEMBERS[member][0]] / 2000
        routers = [await add_router(stack, advertised[1]) for _ in range(_ROUTERS)]
        await read_steadily(routers, _READ_PERIOD_SECONDS, SETTLE_SECONDS)
        # Weigh routers equally. Otherwise one that reads far away would count less, because it completes fewer reads.
        counts = await asyncio.gather(*[read_steadily([each], _READ_PERIOD_SECONDS, seconds) for each in routers])
        near = sum(served[address] / served.total() for served in counts for address in listening.values())
        replica = await stack.enter_async_context(routers[0].open_replica("few/"))
        end, sources = time.monotonic() + seconds, []
        while time.monotonic() < end:
            sources.append((await replica.read("few/1")).served_by)
            await asyncio.sleep(_READ_PERIOD_SECONDS)
        return near / _ROUTERS, sources.count("local") / len(sources)
