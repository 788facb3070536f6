"""Both routers wait for the hello of a slow host on one connection, while their calls treat it as unreachable."""

import anyio
import pytest

from shardraft.types import Endpoint
from shardraft_router import blocking, open_router
from shardraft_router.core import RouterCore
from shardraft_router.runtime import dialing, hello_wait
from shardraft_router.runtime.dialing import BALANCED_SEEDS_MAX, SPARES_MAX, Destination, Destinations
from tests.router.cluster import FakeCluster, at
from tests.router.server import FakeServer, serving

ADDRESS = Endpoint("127.0.0.1", 1)


@pytest.mark.anyio
@pytest.mark.replaces_code
@pytest.mark.parametrize(("anyio_backend", "is_blocking"), [("trio", False), ("asyncio", False), ("trio", True)])
async def test_a_slow_hello_is_reported_and_awaited(monkeypatch, is_blocking):
    reasons = []
    serve, disconnected = FakeServer._serve, RouterCore.host_disconnected

    async def serve_after_three_reports(server, endpoint, stream):
        earlier = len(reasons)
        while len(reasons) < earlier + 3:
            await anyio.lowlevel.checkpoint()
        await serve(server, endpoint, stream)

    def record(core, endpoint, now_us, reason):
        reasons.append(reason)
        disconnected(core, endpoint, now_us, reason)

    monkeypatch.setattr(hello_wait, "CONNECT_SECONDS_MAX", 0.1)
    monkeypatch.setattr(hello_wait, "HELLO_SECONDS_MAX", 3600)
    monkeypatch.setattr(FakeServer, "_serve", serve_after_three_reports)
    monkeypatch.setattr(RouterCore, "host_disconnected", record)
    # A router that dialed again after each report would have abandoned every connection before its hello.
    async with serving(hosts=1, shards=1) as server:
        if is_blocking:
            with blocking.open_router(server.endpoints, timeout_seconds=30) as router:
                assert await anyio.to_thread.run_sync(router.get, b"key") is None
        else:
            async with open_router(server.endpoints, timeout_seconds=30) as router:
                assert await router.get(b"key") is None
    assert reasons[:3] == ["no answer within 0.1 s"] * 3


@pytest.mark.parametrize(
    ("member", "unacknowledged", "seconds", "is_extended"),
    [
        (ADDRESS, 0, hello_wait.HELLO_SECONDS_MAX - 1, True),
        (ADDRESS, 0, hello_wait.HELLO_SECONDS_MAX, False),
        (ADDRESS, 100, hello_wait.CONNECT_SECONDS_MAX, False),
        (None, 0, hello_wait.CONNECT_SECONDS_MAX, False),
    ],
    ids=["slow", "too slow", "dead machine", "any host behind a URL"],
)
def test_only_a_slow_host_is_awaited(monkeypatch, member, unacknowledged, seconds, is_extended):
    monkeypatch.setattr(hello_wait, "unsent_bytes", lambda _: unacknowledged)
    monkeypatch.setattr(hello_wait, "now_us", lambda: 0)
    wait = hello_wait.HelloWait(Destination(ADDRESS, member, None, None))
    monkeypatch.setattr(hello_wait, "now_us", lambda: round(seconds * 1e6))
    assert wait.extend(0) == is_extended
    assert wait.deadline_us <= hello_wait.HELLO_SECONDS_MAX * 1e6


@pytest.mark.anyio
@pytest.mark.replaces_code
@pytest.mark.parametrize(("anyio_backend", "is_blocking"), [("trio", False), ("asyncio", False), ("trio", True)])
async def test_a_spare_connection_passes_a_hung_host_behind_a_load_balancer(monkeypatch, is_blocking):
    hung = []
    serve = FakeServer._serve

    async def hang_twice(server, endpoint, stream):
        if len(hung) == 2:
            await serve(server, endpoint, stream)
        hung.append(stream)
        while True:
            await stream.receive()

    monkeypatch.setattr(hello_wait, "CONNECT_SECONDS_MAX", 0.05)
    monkeypatch.setattr(dialing, "SPARES_MAX", 1000)  # On a busy machine, a spare may time out before it is served.
    monkeypatch.setattr(hello_wait, "HELLO_SECONDS_MAX", 3600)
    monkeypatch.setattr(FakeServer, "_serve", hang_twice)
    async with serving(hosts=1, shards=1) as server:
        if is_blocking:
            with blocking.open_router(server.endpoints, timeout_seconds=30) as router:
                assert await anyio.to_thread.run_sync(router.get, b"key") is None
                await server.connections(1)
        else:
            async with open_router(server.endpoints, timeout_seconds=30) as router:
                assert await router.get(b"key") is None
                await server.connections(1)


def test_only_a_silent_seed_that_may_be_a_load_balancer_gets_spare_connections():
    def wait_for(endpoint, seeds):
        return hello_wait.HelloWait(Destinations(seeds, None, shard_map=lambda: FakeCluster().shard_map).of(endpoint))

    seeds = [f"balancer{number}:7000" for number in range(BALANCED_SEEDS_MAX)]
    assert not wait_for(at(1), [at(1)]).take_spare()
    assert not wait_for("learner:7000", seeds).take_spare()
    assert not wait_for(seeds[0], [*seeds, at(1)]).take_spare()
    wait = wait_for(seeds[0], seeds)
    assert wait.take_spare()
    wait.bytes_received()
    assert not wait.take_spare()


def test_a_refused_hello_leaves_the_spare_connections_to_later_attempts():
    destinations = Destinations([at(1)], None)
    hello_wait.HelloWait(destinations.of(at(1))).bytes_received()
    assert sum(hello_wait.HelloWait(destinations.of(at(1))).take_spare() for _ in range(20)) == SPARES_MAX


def test_further_attempts_in_a_storm_open_no_further_spare_connections():
    destinations = Destinations([at(1)], None)
    for _ in range(2):
        assert sum(hello_wait.HelloWait(destinations.of(at(1))).take_spare() for _ in range(20)) == SPARES_MAX
        destinations.connected(at(1))


def test_a_spare_connection_is_awaited_only_once_its_handshake_has_begun(monkeypatch):
    monkeypatch.setattr(hello_wait, "unsent_bytes", lambda _: 0)
    wait = hello_wait.HelloWait(Destination(ADDRESS, ADDRESS, None, None), is_spare=True)
    assert not wait.extend(0)
    wait.bytes_received()
    assert wait.extend(0)
