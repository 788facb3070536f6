"""A slow name lookup delays a connection, but never prevents it."""

import socket
import threading

import anyio
import pytest
import trio

from shardraft.errors import DeadlineExceeded
from shardraft.platform import names
from shardraft.transport.sockets import find_addresses
from shardraft.transport.via import why_not_dialed
from shardraft.types import Endpoint
from shardraft_router import blocking, open_router
from shardraft_router.blocking import connection
from shardraft_router.runtime import async_driver
from shardraft_router.runtime.connecting import connect_to_any
from shardraft_router.runtime.dialing import Destinations
from tests.router.server import serving

NAME = "slow.test"


class NameServer:
    """Answers each lookup of ``NAME`` only when the test lets it."""

    def __init__(self, resolve):
        self.resolve, self.address, self.lookups = resolve, "127.0.0.1", 0
        self.answers = threading.Semaphore(0)

    def __call__(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if host in (NAME, NAME.encode()) and not flags & socket.AI_NUMERICHOST:
            self.lookups += 1
            assert self.answers.acquire(timeout=60)
            if not self.address:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            host = self.address
        return self.resolve(host, port, family, type, proto, flags)

    def finish(self):
        lookup = names._RUNNING.get(NAME)
        self.answers.release()
        if lookup is not None:
            lookup._finished.wait()


@pytest.fixture
def server(monkeypatch):
    server = NameServer(socket.getaddrinfo)
    monkeypatch.setattr(socket, "getaddrinfo", server)
    monkeypatch.setattr(names, "_SLOW_ANSWERS", {})
    monkeypatch.setattr(names, "_LAST_ANSWERS", {})
    monkeypatch.setattr(names, "_UNRESOLVED", set())
    for module in (names, async_driver, connection):
        monkeypatch.setattr(module, "SLOW_LOOKUP_SECONDS", 0)
    yield server
    server.finish()


def host_in(found):
    return found[0][4][0]


def test_attempts_share_a_lookup_and_use_its_slow_answer_until_the_next_one(server):
    assert names.look_up(NAME) is names.look_up(NAME)
    server.finish()
    server.address = "127.0.0.2"
    assert host_in(names.look_up(NAME)) == "127.0.0.1"
    server.finish()
    assert host_in(names.look_up(NAME)) == "127.0.0.2"


@pytest.mark.parametrize(("limit", "seconds"), [("SLOW_LOOKUP_SECONDS", 3600), ("SLOW_ANSWER_SECONDS_MAX", 0)])
def test_a_fast_or_old_answer_is_not_reused(server, monkeypatch, limit, seconds):
    monkeypatch.setattr(names, limit, seconds)
    names.look_up(NAME)
    server.finish()
    assert isinstance(names.look_up(NAME), names.NameLookup)


@pytest.mark.trio
async def test_a_host_uses_the_answer_that_came_too_late_for_its_last_attempt(server):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = Endpoint(NAME, listener.getsockname()[1])
        with pytest.raises(trio.TooSlowError) as timeout, trio.fail_after(0.01):  # noqa: PT012
            await find_addresses(endpoint)
            await trio.sleep_forever()
        names.look_up(NAME)
        assert "name server" in why_not_dialed(timeout.value, endpoint, None)
        server.finish()
        assert await find_addresses(endpoint) == [Endpoint("127.0.0.1", endpoint.port)]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["trio", "asyncio"])
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_router_names_the_lookup_and_then_uses_its_answer(server, is_blocking):
    async def call(method, *arguments, **named):
        if is_blocking:
            return await anyio.to_thread.run_sync(lambda: method(*arguments, **named))
        return await method(*arguments, **named)

    async with serving(hosts=1, shards=1) as hosts:
        router = (blocking.open_router if is_blocking else open_router)(hosts.endpoints[0].replace("127.0.0.1", NAME))
        message = ""
        with anyio.fail_after(30):
            while f"the name server has not answered the lookup of {NAME}" not in message:
                with pytest.raises(DeadlineExceeded) as timeout:
                    await call(router.get, b"key", timeout_seconds=0.05)
                message = str(timeout.value)
        assert server.lookups == 1
        server.answers.release()
        assert await call(router.get, b"key") is None
        await call(router.close if is_blocking else router.aclose)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["trio", "asyncio"])
async def test_every_address_of_a_name_is_tried():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        await (await connect_to_any(["127.0.0.2", "127.0.0.1"], port)).aclose()
        with pytest.raises(OSError, match="attempts failed"):
            await connect_to_any(["127.0.0.2", "127.0.0.3"], port)


@pytest.mark.trio
async def test_the_last_address_is_used_only_while_the_name_cannot_be_resolved(server, monkeypatch):
    async def resolve(address):
        server.address = address
        server.answers.release()
        return (await find_addresses(Endpoint(NAME, 1)))[0].host

    monkeypatch.setattr(names, "SLOW_LOOKUP_SECONDS", 3600)
    monkeypatch.setattr(names, "LAST_ANSWER_WAIT_SECONDS", 3600)
    with pytest.raises(socket.gaierror):
        await resolve("")
    found = [await resolve(address) for address in ("127.0.0.1", "", "127.0.0.2", "")]
    assert found == ["127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.2"]
    monkeypatch.setattr(names, "LAST_ANSWER_WAIT_SECONDS", 0)
    assert await find_addresses(Endpoint(NAME, 1)) == [Endpoint("127.0.0.2", 1)]  # This lookup hangs.


@pytest.mark.trio
async def test_a_blocking_router_dials_the_last_address_while_a_lookup_fails_or_hangs(server, monkeypatch):
    def get(endpoint):
        with blocking.open_router(endpoint) as router:
            return router.get(b"key")

    monkeypatch.setattr(names, "SLOW_LOOKUP_SECONDS", 3600)
    server.answers.release(2)  # The third lookup hangs.
    async with serving(hosts=1, shards=1) as hosts:
        for server.address in ("127.0.0.1", "", ""):
            assert await trio.to_thread.run_sync(get, hosts.endpoints[0].replace("127.0.0.1", NAME)) is None


def test_a_failed_connection_says_that_the_name_does_not_resolve(server):
    seeds = [f"{NAME}:1", f"https://{NAME}"]
    for server.address in ("127.0.0.1", "", "127.0.0.1"):
        names.look_up(NAME)
        server.finish()
        reasons = [Destinations(seeds, None).describe(each, "refused") for each in (*seeds, "tunneled.test:1")]
        reasons.append(why_not_dialed(OSError("refused"), Endpoint(NAME, 1), None))
        assert {f"{NAME} does not resolve" in each for each in reasons} == {not server.address}


def test_the_number_of_last_answers_is_limited(server, monkeypatch):
    monkeypatch.setattr(names, "LAST_ANSWERS_MAX", 2)
    for name in "abac":
        names.or_last_answer(name, [name])
    failure = OSError()
    assert [names.or_last_answer(name, failure) for name in "abc"] == [["a"], failure, ["c"]]
