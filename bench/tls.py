"""``python -m bench.tls``: puts with 64 in flight with and without TLS, in turns; then 500 clients at once."""

from __future__ import annotations

import statistics
import time
from functools import partial
from pathlib import Path
from typing import Final

import trio

from shardraft import testing
from shardraft.config import HostConfig
from shardraft.errors import ProtocolError
from shardraft.requests import StatusReply
from shardraft.server.joining import converse_once
from shardraft.tls.credentials import Credentials
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.types import Endpoint
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, Role
from shardraft_router import Router, open_router
from shardraft_router.driver import CONNECT_SECONDS_MAX, RETRY_SECONDS_MIN

IN_FLIGHT: Final = 64
ROUNDS: Final = 7
ROUND_SECONDS: Final = 1.5
CLIENTS: Final = 500


async def put_rate(router: Router) -> float:
    began, count = time.monotonic(), 0

    async def keep_putting() -> None:
        nonlocal count
        while time.monotonic() < began + ROUND_SECONDS:
            count += 1
            await router.put(b"key-%d" % count, bytes(100))

    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(keep_putting)
    return count / (time.monotonic() - began)


async def campaigns(router: Router) -> int:
    replies = [each for each in await router.status() if isinstance(each, StatusReply)]
    assert len(replies) == 3, "a host does not answer"
    return sum(dict(reply.counters)["raft_campaigns_total"] for reply in replies)


async def rush(endpoint: str, certificates: Path) -> None:
    """Until each client was let in; they give up and try again as routers do."""
    credentials, config = Credentials(certificates), HostConfig()
    greet = partial(shake_hands_as_client, hello=Hello(role=Role.CLIENT))

    async def come() -> None:
        while True:
            try:
                with trio.fail_after(CONNECT_SECONDS_MAX):
                    await converse_once(Endpoint.of(endpoint), HELLO_BYTES_MAX, greet, config, credentials)
                return
            except (trio.TooSlowError, ProtocolError):
                await trio.sleep(RETRY_SECONDS_MIN)

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(come)


async def main() -> None:
    async with (
        testing.cluster(shards=8) as plain,
        testing.cluster(shards=8, tls=True) as secure,
        open_router(plain.endpoints, certificates=False) as without,
        open_router(secure.endpoints, certificates=secure.certificates) as router,
    ):
        ratios = []
        for _ in range(ROUNDS):
            before, after = await put_rate(without), await put_rate(router)
            ratios.append(after / before)
            print(f"plain {before:9,.0f} puts/s   TLS {after:9,.0f} puts/s   {ratios[-1]:.2f}")
        print(f"TLS keeps {statistics.median(ratios):.2f} of the rate (median)")
        assert secure.certificates
        leader, earlier, began = await secure.leader(), await campaigns(router), time.monotonic()
        await rush(secure.endpoint_of(leader), secure.certificates)
        seconds, caused = time.monotonic() - began, await campaigns(router) - earlier
        print(f"{CLIENTS} clients were let in by a leader in {seconds:.1f} s; campaigns meanwhile: {caused}")


if __name__ == "__main__":
    trio.run(main)
