"""For both routers, a DNS name works like the list of its addresses."""

from contextlib import asynccontextmanager

import anyio
import pytest

from shardraft.types import Endpoint
from shardraft_router import blocking, open_router
from shardraft_router.runtime import hello_wait
from tests.addresses import NAME, closed, refusing, resolve_name_to, silent
from tests.ports import reserve_port
from tests.router.server import serving

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.parametrize(("anyio_backend", "is_blocking"), [("trio", False), ("asyncio", False), ("trio", True)]),
]


@asynccontextmanager
async def calls_to(endpoint, is_blocking):
    if is_blocking:
        with blocking.open_router(endpoint) as router:
            yield lambda method, argument: anyio.to_thread.run_sync(getattr(router, method), argument)
    else:
        async with open_router(endpoint) as router:
            yield lambda method, argument: getattr(router, method)(argument)


@pytest.mark.parametrize("broken", [silent, refusing, closed])
@pytest.mark.linux
async def test_a_router_does_not_wait_for_the_timeout_of_the_first_address(monkeypatch, is_blocking, broken):
    resolve_name_to(monkeypatch, "127.0.0.2", "127.0.0.1")
    monkeypatch.setattr(hello_wait, "CONNECT_SECONDS_MAX", 3600)
    async with serving(hosts=1, shards=1) as hosts:
        port = Endpoint.of(hosts.endpoints[0]).port
        with broken("127.0.0.2", port) as first:
            async with calls_to(f"{NAME}:{port}", is_blocking) as call:
                assert await call("get", b"key") is None
                if broken is silent:
                    with first.accept()[0] as abandoned, abandoned.makefile("rb") as received:
                        assert received.read()  # This returns only because the router has closed the connection.


@pytest.mark.linux
async def test_a_closed_port_does_not_hide_the_reason_for_a_refusal(monkeypatch, is_blocking):
    resolve_name_to(monkeypatch, "127.0.0.2", "127.0.0.1", "127.0.0.3")
    port = reserve_port()
    with refusing("127.0.0.1", port), closed("127.0.0.2", port), closed("127.0.0.3", port):
        async with calls_to(f"{NAME}:{port}", is_blocking) as call:
            assert "this host is full" in str((await call("status_of", f"{NAME}:{port}")).error)
