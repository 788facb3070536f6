"""Authorization of every request and message for every role. The expectations are not derived from the product."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

import pytest

from shardraft import requests as r
from shardraft import testing
from shardraft.access.grants import Grant
from shardraft.access.roles import NEEDED, Principal, Right
from shardraft.admin.procedure import request_one
from shardraft.errors import InvalidArgument, PermissionDenied, ProtocolError, ShardraftError
from shardraft.host.messages import MESSAGES_TO_PARENT, LinkMessage
from shardraft.learner.messages import ChildHello
from shardraft.requests import placement, recovery, splits
from shardraft.requests.archive import ArchivedRequest, EntriesRequest
from shardraft.requests.clients import ClientsRequest
from shardraft.requests.locks import ClaimClientsRequest
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.tls.authority import Authority
from shardraft.types import LEVEL_NOT_HELD
from shardraft.wire.hello import Hello, HelloReply, Role
from shardraft_router.blocking import open_router
from tests.admin.running import run_procedure
from tests.wire import samples

ROLES = {"host": 7, "learner": 7, "read": 0, "write": 0, "admin": 0}
READERS = "read write admin"
NOWHERE = 99
TABLE: list[tuple[Any, str]] = [
    (r.MapRequest(1), "host learner read write admin"),
    (r.StatusRequest(1), "host read write admin"),  # A host that has found no leader asks its peers.
    (r.ReadRequest(1, NOWHERE, 1, 100, r.Consistency.STALE, [b"..k"]), READERS),
    (r.ScanRequest(1, NOWHERE, 1, 100, r.Consistency.STALE, b"", b"", 1), READERS),
    (r.OrderedScanRequest(1, 1, 100, [r.ScanPart(NOWHERE, b"", b"", r.Consistency.STALE)], b"", b"", 1), READERS),
    (r.ChangesRequest(1, 1, [b"k"], 2, (), 1, 0, 0), READERS),
    (r.ReserveRequest(1, NOWHERE, 1, (b"..k",)), "write admin"),
    (r.LockRequest(1, NOWHERE, 0, b"..k", b"", 0, False), READERS),
    (ClaimClientsRequest(1, (b"key",)), READERS),
    (r.WriteRequest(1, NOWHERE, 1, 100, samples.CODEC.encode_batch(samples.BATCH)), "write admin"),
    (placement.HostReportRequest(1), "host admin"),
    (placement.PushMapRequest(1, samples.SHARD_MAP), "host admin"),
    (placement.MoveRequest(1, NOWHERE, 100, 1, lead=1), "host admin"),
    (splits.MeasureRequest(1, NOWHERE, 100), "host admin"),
    (splits.RecordSplitRequest(1, NOWHERE, 100, 0, b""), "host admin"),
    (splits.SplitRequest(1, NOWHERE, 100, b""), "host admin"),
    (r.TransferRequest(1, NOWHERE, 100, 1), "admin"),
    (r.CompactRequest(1, NOWHERE, 100), "admin"),
    (r.ChangeMembersRequest(1, NOWHERE, 100, 2, 0), "admin"),
    (r.AddressRequest(1, 7, "no address"), "host admin"),
    (r.AddressRequest(1, 8, "no address"), "admin"),
    (r.AddressRequest(1, 7, ""), "admin"),
    (r.HoldLevelRequest(1, LEVEL_NOT_HELD), "admin"),
    (ArchivedRequest(1, (), (), 0), "admin"),
    (EntriesRequest(1, 1, 1, 2), "admin"),
    (ClientsRequest(1, 20), "admin"),
    (recovery.InventoryRequest(1), "admin"),
    (recovery.PinRequest(1), "admin"),
    (recovery.PauseRequest(1), "admin"),
    (recovery.HoldSplitsRequest(1), "admin"),
    (recovery.ReplayRequest(1, NOWHERE, NOWHERE), "admin"),
    (recovery.FetchRequest(1, NOWHERE, 0), "admin"),
    (recovery.FenceRequest(1, (9,), True), "admin"),
    (recovery.StageRequest(1, NOWHERE, 0, b"x"), "admin"),
    (recovery.ForceRecoverRequest(1, NOWHERE, 0, 1, 1, 1), "admin"),
]
SHOP = Principal("c", (Grant("admin", b"shop/"),))


def passes(check: Callable[..., object], *arguments: object) -> bool:
    try:
        check(*arguments)
    except (PermissionDenied, ProtocolError):
        return False
    return True


def test_no_request_is_missing_and_an_unknown_one_is_refused() -> None:
    assert {kind.__name__ for kind in NEEDED} == {type(request).__name__ for request, _ in TABLE}
    assert not passes(Principal("c", (Grant("admin"),)).check_request, recovery.RecoveryRequest(1), 2)


def test_a_host_answers_each_request_of_each_role_as_the_table_says(monkeypatch: pytest.MonkeyPatch) -> None:
    with testing.cluster(hosts=1, shards=1, tls=True) as cluster:
        authority = Authority(cluster.data_dir / "certificates")
        own_map = None  # The sample's hosts must never be dialed.
        for role, host in ROLES.items():
            monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(authority.issue("guest", role, host=host)))
            with open_router(cluster.endpoint, timeout_seconds=30) as router:
                own_map = own_map or placement.PushMapRequest(
                    1, run_procedure(router, request_one(cluster.endpoint, r.MapRequest(1), r.MapReply)).shard_map
                )
                for request, allowed in TABLE:
                    try:
                        answer = run_procedure(
                            router,
                            request_one(
                                cluster.endpoint,
                                own_map if isinstance(request, placement.PushMapRequest) else request,
                                object,
                            ),
                        )
                    except ShardraftError as error:
                        answer = error
                    assert isinstance(answer, PermissionDenied) == (role not in allowed.split()), (role, request)
                run_procedure(router, request_one(cluster.endpoint, r.MapRequest(1), r.MapReply))
        assert "shardraft://dev/host/7 may not read" in cluster.log_of(1)


@pytest.mark.parametrize("role", ROLES)
def test_only_a_matching_certificate_may_act_as_a_host_or_learner(role: str) -> None:
    """Checking the hello is enough for voters, because their messages use only connections with a peer's hello."""
    principal = Principal("c", (Grant(role),), ROLES[role])
    assert passes(principal.check_hello, Hello(role=Role.CLIENT))
    for host in (0, 7, 8):
        for claim, tier, needed in ((Role.PEER, 0, "host"), (Role.LEARNER, 1, "learner")):
            is_so = (role, host) == (needed, 7)
            assert passes(principal.check_hello, Hello(role=claim, host=host)) == is_so
            assert passes(principal.check_answer, HelloReply(host=host, tier=tier)) == is_so
    assert not passes(principal.check_answer, HelloReply(host=7, tier=1), Role.PEER)
    given = (*samples.LINK_MESSAGES, *samples.HEALING, *samples.PROOFS, *samples.LEVEL_NOTICES, ChildHello(7, "", ()))
    messages = {type(each): each for each in given}
    assert set(messages) == set(get_args(LinkMessage))
    upwards = {"ChildHello", "Attach", "Detach", "FeedAck", "SnapshotChunkReply", "Ask"} if role == "learner" else set()
    permitted = [each for each in messages.values() if passes(principal.check_message, each, MESSAGES_TO_PARENT)]
    assert {type(each).__name__ for each in permitted} == upwards
    assert not passes(principal.check_message, ChildHello(8, "", ()), MESSAGES_TO_PARENT)


def test_a_prefix_covers_its_keys_and_those_of_its_locks() -> None:
    inside = [b"shop/", b"shop/\xff", b".locks/{shop/a}/1", b".locks/shop/{a}/1", b"{shop/a}.locks/1"]
    outside = [b"", b"shop", b"shop0", b".locks/", b".locks/{bank}/1", b"{shop/a}", b"{shop/a}x", b"{b}.locks/shop/"]
    for keys in (bytes, prefix_range):
        assert [key for key in inside + outside if passes(SHOP.check, Right.READ, [keys(key)])] == inside
    assert not passes(SHOP.check, Right.COPY)


def test_no_scan_or_poll_reaches_beyond_a_prefix() -> None:
    def scans(slot_bytes: int, start: bytes, end: bytes, within: KeyRange | None = None) -> bool:
        scan = r.ScanRequest(1, 1, 1, 1, r.Consistency.STALE, start, end, 1, within=within)
        return passes(SHOP.check_request, scan, slot_bytes)

    def polls(slot_bytes: int, *bounds: bytes) -> bool:
        return passes(SHOP.check_request, r.ChangesRequest(1, 1, bounds, slot_bytes, (), 1, 0, 0), 2)

    for start, end, is_allowed in ((b"shop/", b"shop0", True), (b"shop/", b"", False), (b"", b"shop0", False)):
        ordered = r.OrderedScanRequest(1, 1, 1, [], start, end, 1, count_only=True)
        assert passes(SHOP.check_request, ordered, 2) == is_allowed
    assert scans(2, b"aashop/", b"aashop0")
    assert not scans(2, b"aashop/", b"abshop0")
    assert not scans(0, b"shop/", b"")
    assert scans(2, b"", b"", prefix_range(b"shop/"))
    assert not scans(0, b"", b"", prefix_range(b"shop/"))
    for prefix, is_allowed in ((b"...locks/{shop/a}/", True), (b"...locks/{bank}/", False), (b".", False)):
        assert passes(SHOP.check_request, r.LockRequest(1, 1, 0, prefix, b"", 0, False), 2) == is_allowed
        assert passes(SHOP.check_request, ClaimClientsRequest(1, (prefix + b"0",)), 2) == is_allowed
    assert polls(2, b"shop/", b"shop0")
    assert not polls(3, b"shop/", b"shop0")
    assert not polls(2, b"shop/a", b"shop/b", b"shop/c")


@pytest.mark.parametrize(
    "tails",
    ["", "root", "host", "host/0", "host/1?prefix=a", "read?prefix=", "read?prefx=a", "read?prefix=.", "read host/1"],
)
def test_a_malformed_role_uri_grants_nothing(tails: str) -> None:
    with pytest.raises(InvalidArgument):
        Principal.named(["spiffe://c/admin", *(f"shardraft://c/{tail}" for tail in tails.split())])


def test_any_prefix_round_trips_through_the_uri() -> None:
    principal = Principal("c", (Grant("read", bytes(range(256))),))
    assert Principal.named(principal.uris()) == principal


def test_only_the_reads_and_writes_of_a_role_without_a_prefix_skip_the_check() -> None:
    reads, both = {r.ReadRequest}, {r.ReadRequest, r.WriteRequest}
    found = {
        role: Principal("prod", (Grant(role),)).always_permitted()
        for role in ("host", "learner", "read", "write", "admin")
    }
    assert found == {"host": set(), "learner": set(), "read": reads, "write": both, "admin": both}
    assert Principal("prod", (Grant("admin", b"shop/"),)).always_permitted() == set()
