"""Administrative calls reach the right host, are retried until they complete, and raise typed errors."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from shardraft.errors import Conflict, DeadlineExceeded, InvalidArgument, Overloaded, Unimplemented
from shardraft.requests import (
    AddressRequest,
    ChangeMembersRequest,
    ClientRequest,
    CompactRequest,
    ErrorReply,
    HoldLevelRequest,
    TransferRequest,
)
from shardraft.types import LEVEL_NOT_HELD
from shardraft.wire.client import encode_reply
from shardraft_router import Router, open_router
from tests.router.server import FakeServer, serving

pytestmark = pytest.mark.anyio
SHARD = 1


@pytest.fixture
async def server() -> AsyncIterator[FakeServer]:
    async with serving() as server:
        yield server


@pytest.fixture
async def router(server: FakeServer) -> AsyncIterator[Router]:
    async with open_router(server.endpoints, timeout_seconds=5) as router:
        yield router


def asked(server: FakeServer, kind: type[ClientRequest]) -> list[int]:
    """Return the ids of the hosts that received a request of type ``kind``, in order."""
    return [server.cluster.host_of(endpoint)[0] for endpoint, request in server.requests if isinstance(request, kind)]


async def test_a_transfer_request_is_redirected_to_the_leader(server: FakeServer, router: Router) -> None:
    server.cluster.lead(3)
    reply = await router.admin.transfer(SHARD, 2)
    assert (reply.leader, server.cluster.leaders[SHARD]) == (2, 2)
    assert asked(server, TransferRequest)[-1] == 3


async def test_a_transfer_waits_until_the_shard_has_a_leader(server: FakeServer, router: Router) -> None:
    server.cluster.lead(0)
    refusals = iter(range(5))

    def elect(endpoint: str, request: ClientRequest) -> bytes | None:
        if isinstance(request, TransferRequest) and next(refusals, None) is None:
            server.cluster.lead(1)
        return None

    server.instead = elect
    assert (await router.admin.transfer(SHARD, 2)).leader == 2


async def test_a_transfer_whose_reply_is_lost_is_retried(server: FakeServer, router: Router) -> None:
    """The first attempt succeeded, so the new leader replies to the retry that it already leads."""
    lost = iter([True])
    server.lose_reply = lambda endpoint, request: isinstance(request, TransferRequest) and next(lost, False)
    assert (await router.admin.transfer(SHARD, 2)).leader == 2


async def test_a_transfer_to_a_host_that_does_not_take_over_raises_conflict(server: FakeServer, router: Router) -> None:
    server.cluster.dead = {2}
    with pytest.raises(Conflict, match="did not take over") as refusal:
        await router.admin.transfer(SHARD, 2)
    assert refusal.value.applied == "no"


async def test_an_overloaded_leader_is_retried_and_the_timeout_names_the_cause(
    server: FakeServer, router: Router
) -> None:
    """The last ``retry_after_ms`` exceeds the timeout, so no request is in flight when the call fails."""
    waits_ms = iter([30, 30, 60_000])

    def refuse(endpoint: str, request: ClientRequest) -> bytes | None:
        if isinstance(request, TransferRequest):
            return encode_reply(ErrorReply(request.request_id, Overloaded("too much", retry_after_ms=next(waits_ms))))
        return None

    server.instead = refuse
    with pytest.raises(DeadlineExceeded, match=r"nothing was changed \(too much\)") as refusal:
        await router.admin.transfer(SHARD, 2, timeout_seconds=30)
    assert refusal.value.applied == "no"
    assert len(asked(server, TransferRequest)) == 3


async def test_a_silent_leader_leaves_the_outcome_unknown(server: FakeServer, router: Router) -> None:
    server.silent = lambda endpoint, request: isinstance(request, TransferRequest)
    with pytest.raises(DeadlineExceeded, match="may still complete") as refusal:
        await router.admin.transfer(SHARD, 2, timeout_seconds=1)
    assert refusal.value.applied == "unknown"


async def test_a_compaction_request_is_sent_to_the_named_host(server: FakeServer, router: Router) -> None:
    reply = await router.admin.compact(SHARD, 2)
    assert (reply.log_bytes_before, reply.log_bytes) == (100, 0)
    assert asked(server, CompactRequest) == [2]


async def test_a_request_that_times_out_on_the_host_is_retried(server: FakeServer, router: Router) -> None:
    unfinished = iter([True, True])

    def not_yet(endpoint: str, request: ClientRequest) -> bytes | None:
        if isinstance(request, CompactRequest) and next(unfinished, False):
            return encode_reply(ErrorReply(request.request_id, DeadlineExceeded("not yet", applied="unknown")))
        return None

    server.instead = not_yet
    await router.admin.compact(SHARD, 2)
    assert asked(server, CompactRequest) == [2, 2, 2]


async def test_an_unknown_shard_or_host_is_rejected_without_a_request(server: FakeServer, router: Router) -> None:
    with pytest.raises(InvalidArgument, match="shard 99"):
        await router.admin.transfer(99, 2)
    with pytest.raises(InvalidArgument, match="host 9"):
        await router.admin.compact(SHARD, 9)
    assert asked(server, TransferRequest) == asked(server, CompactRequest) == []


async def test_a_membership_change_is_sent_to_the_leader(server: FakeServer, router: Router) -> None:
    server.cluster.lead(2)
    reply = await router.admin.change_members(SHARD, add=4, remove=3)
    assert [member.host for member in reply.membership.members] == [4, 3]
    assert asked(server, ChangeMembersRequest)[-1] == 2


@pytest.mark.slow
async def test_set_address_updates_every_host_and_returns_the_unreachable_ones(
    server: FakeServer, router: Router
) -> None:
    assert await router.admin.set_address(4, "d:1") == ()
    assert sorted(server.cluster.address_updates) == [(1, 4, "d:1"), (2, 4, "d:1"), (3, 4, "d:1")]
    server.silent = lambda endpoint, request: endpoint == server.endpoints[1] and isinstance(request, AddressRequest)
    (missed,) = await router.admin.set_address(4, "e:1", timeout_seconds=3)
    assert missed.endpoint == server.endpoints[1]
    assert (3, 4, "e:1") in server.cluster.address_updates


async def test_the_removal_of_an_address_is_not_sent_to_the_removed_host(server: FakeServer, router: Router) -> None:
    await router.admin.set_address(3, "")
    assert sorted(server.cluster.address_updates) == [(1, 3, ""), (2, 3, "")]


async def test_hold_level_is_sent_to_every_host(server: FakeServer, router: Router) -> None:
    assert await router.admin.hold_level(0) == ()
    assert await router.admin.hold_level(None) == ()
    assert server.cluster.holds == [(1, 0), (2, 0), (3, 0), *((host, LEVEL_NOT_HELD) for host in (1, 2, 3))]
    server.cluster.raised = 1
    with pytest.raises(Conflict, match="raised to feature level 1 already"):
        await router.admin.hold_level(0)


async def test_hold_level_returns_a_host_whose_version_predates_feature_levels(
    server: FakeServer, router: Router
) -> None:
    def refuse(endpoint: str, request: ClientRequest) -> bytes | None:
        is_old = isinstance(request, HoldLevelRequest) and endpoint == server.endpoints[1]
        return encode_reply(ErrorReply(request.request_id, Unimplemented("unknown"))) if is_old else None

    server.instead = refuse
    (missed,) = await router.admin.hold_level(0)
    assert missed.endpoint == server.endpoints[1]


async def test_set_address_retries_until_the_host_listens_at_the_new_address(
    server: FakeServer, router: Router
) -> None:
    refusals = iter([True, True])

    def refuse(endpoint: str, request: ClientRequest) -> bytes | None:
        if isinstance(request, AddressRequest) and endpoint == server.endpoints[0] and next(refusals, False):
            return encode_reply(ErrorReply(request.request_id, Overloaded("nobody there", retry_after_ms=1)))
        return None

    server.instead = refuse
    assert await router.admin.set_address(4, "d:1") == ()
    assert sorted(asked(server, AddressRequest)) == [1, 1, 1, 2, 3]
    assert await router.admin.addresses() == {server.cluster.host_of(each)[0]: each for each in server.endpoints}


@pytest.mark.parametrize(
    ("method", "arguments", "text"),
    [
        # Inside the procedures 0 means "no host", which would turn these replacements into a removal or an addition.
        ("replace_host", (3, 0), "by must be an int from 1 to 4294967295, not 0"),
        ("replace_host", (0, 3), "host must be an int from 1"),
        ("add_host", (0,), "host must be an int from 1"),
        ("remove_host", ("3",), "host must be an int from 1 to 4294967295, not '3'"),
        ("transfer", (SHARD, "2"), "host must be an int"),
        ("transfer", ("1", 2), "shard must be an int"),
        ("set_address", (-1, ""), "host must be an int"),
        ("hold_level", (70_000,), "level must be an int from 0 to 65535"),
        ("away", (2, -1), "seconds must be 0 or more"),
        ("recover", ("2,3",), "each host in lost must be an int"),
    ],
)
async def test_an_invalid_number_is_rejected_with_the_name_of_its_argument(
    router: Router, method, arguments, text
) -> None:
    with pytest.raises(InvalidArgument, match=text):
        await getattr(router.admin, method)(*arguments)


async def test_recover_says_how_to_read_a_backup_when_given_a_path(router: Router) -> None:
    with pytest.raises(TypeError, match="read_backup"):
        await router.admin.recover([2], backup="monday.backup")
