"""An address from an operator is accepted only after the named host has replied there."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

from shardraft.config import HostConfig
from shardraft.errors import Conflict, Overloaded, ShardraftError
from shardraft.host.events import Event, RequestReceived
from shardraft.requests import AddressRequest
from shardraft.server.network.joining import CHECKS_AT_ONCE_MAX, AddressChecks
from shardraft.types import Identity
from shardraft.wire.hello import HelloReply, encode_hello_reply
from tests.transport.streams import bound_endpoint

pytestmark = pytest.mark.trio
HERE = Identity(b"c" * 16, 1, 1, 1)


class Checks:
    """The address checks of host 1, with their outcomes: requests that were passed on, and errors."""

    def __init__(self) -> None:
        self.send, self.came = trio.open_memory_channel[Event | ShardraftError](100)
        self.checks = AddressChecks(HERE, HostConfig(), self.send.send_nowait)

    def begin(self, request: AddressRequest) -> None:
        self.checks.begin(request, 7, lambda number, error: self.send.send_nowait(error))

    async def outcome(self, host: int, endpoint: str) -> Event | ShardraftError:
        while True:
            self.begin(AddressRequest(1, host, endpoint))
            outcome = await self.came.receive()
            if "(no answer)" not in str(outcome):  # Retry after a timeout, which only means that the machine was busy.
                return outcome


@pytest.fixture
async def checks() -> AsyncIterator[Checks]:
    made = Checks()
    async with trio.open_nursery() as nursery:
        await nursery.start(made.checks.run)
        yield made
        nursery.cancel_scope.cancel()


async def listening(nursery: trio.Nursery, reply: HelloReply | None) -> str:
    """Start a server that answers every hello with ``reply`` (None: never answers), and return its address."""

    async def answer(stream: trio.SocketStream) -> None:
        while await stream.receive_some():
            if reply is not None:
                await stream.send_all(encode_hello_reply(reply))

    listeners = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
    return str(bound_endpoint(listeners[0]))


async def test_an_address_is_accepted_only_if_the_named_host_replies_there(checks: Checks) -> None:
    async with trio.open_nursery() as nursery:
        fourth = await listening(nursery, HelloReply(cluster_id=HERE.cluster_id, host=4))
        learner = await listening(nursery, HelloReply(cluster_id=HERE.cluster_id, host=101, tier=1))
        foreign = await listening(nursery, HelloReply(cluster_id=b"d" * 16, host=4))

        passed = await checks.outcome(4, fourth)
        assert isinstance(passed, RequestReceived)
        assert (passed.connection, passed.request) == (7, AddressRequest(1, 4, fourth))
        for host, address, said in (
            (3, fourth, f"host 4 answers at {fourth}, not host 3: correct the address"),
            (101, learner, f"learner 101 answers at {learner}, and a learner does not vote"),
            (4, foreign, f"no host of this cluster answers at {foreign}: the connecting side is part of cluster"),
        ):
            refused = await checks.outcome(host, address)
            assert isinstance(refused, Conflict)
            assert str(refused).startswith(said)
        nursery.cancel_scope.cancel()


async def test_an_unreachable_address_gives_a_retryable_error(checks: Checks) -> None:
    refused = await checks.outcome(4, "127.0.0.1:1")
    assert isinstance(refused, Overloaded)
    said = "host 1 cannot reach host 4 at 127.0.0.1:1 (Connection refused): start it first, or correct the address"
    assert str(refused) == said


async def test_a_malformed_address_is_passed_to_the_host_unchecked(checks: Checks) -> None:
    assert isinstance(await checks.outcome(4, "http://d:1"), RequestReceived)


async def test_concurrent_address_checks_are_limited(checks: Checks) -> None:
    async with trio.open_nursery() as nursery:
        silent = await listening(nursery, None)
        for _ in range(CHECKS_AT_ONCE_MAX):
            checks.begin(AddressRequest(1, 4, silent))
        refused = await checks.outcome(4, silent)
        assert isinstance(refused, Overloaded)
        assert str(refused) == f"{CHECKS_AT_ONCE_MAX} addresses are already being checked: try again"
        nursery.cancel_scope.cancel()
