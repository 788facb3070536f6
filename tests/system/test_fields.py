"""Every field of a result has a check, and the checks that run inside a program or a step notice a wrong value."""

import asyncio
import dis
import inspect
import json
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import attrs
import pytest

import shardraft
import shardraft_router
from shardraft.admin import splits
from shardraft.admin.health.verdict import Finding, Health
from shardraft.admin.view import view_of
from shardraft.gateway.openapi import document_of
from shardraft.requests import admin
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import HostAddress, Shard
from shardraft.types import Membership, Upstream
from shardraft_router import BucketItem, BucketPage, ScanItem
from tests.system import checks, inspections, inventory, run
from tests.system.checks.calls import EXPECTED_ERRORS
from tests.system.cluster import Cluster, CommandFailed
from tests.system.histories import KEY, WORLD, call, judged, write
from tests.system.history import History
from tests.system.operating import Operator
from tests.system.programs import keys, streams
from tests.system.programs.caller import Caller, Program, describe
from tests.system.programs.gateway_client import GatewayClient
from tests.system.programs.gateway_watch import GatewayError
from tests.system.programs.runtimes import Asyncio, Http
from tests.system.replies import Fields, NewCluster, wrong_fields

PYTHON = {name: fields for names, fields in inventory.PYTHON.items() for name in names.split()}
ENDPOINTS = {node: f"{node}:7400" for node in ("host-1", "host-2", "learner-101", "learner-201")}


def fields_of(kind):
    """Return the public annotations and properties of a class, and the attributes that its constructor sets."""
    names = set()
    for base in (each for each in kind.__mro__ if each.__module__.startswith("shardraft")):
        names.update(inspect.get_annotations(base))
        names.update(name for name, each in vars(base).items() if hasattr(each, "__get__") and not callable(each))
        if inspect.isfunction(base.__init__):
            names.update(each.argval for each in dis.get_instructions(base.__init__) if each.opname == "STORE_ATTR")
    return {name for name in names if not name.startswith("_")}


def listed_fields(name, table):
    unchecked = [each.split(".") for names in inventory.UNCHECKED for each in names.split()]
    assert table.get(name, {}).keys() <= (checks.SAFETY | checks.HARM).keys()
    return {*" ".join(table.get(name, {}).values()).split(), *(field for kind, field in unchecked if kind == name)}


@pytest.mark.parametrize("name", sorted({*PYTHON, *EXPECTED_ERRORS.intersection(shardraft_router.__all__)}))
def test_each_field_of_a_python_result_has_a_check_or_a_reason(name):
    kind = getattr(shardraft_router, name, None) or getattr(splits, name)
    assert fields_of(kind) <= set().union(*(listed_fields(base.__name__, PYTHON) for base in kind.__mro__))
    assert fields_of(kind) >= set(" ".join(PYTHON[name].values()).split())


@pytest.mark.parametrize("name", inventory.HTTP)
def test_each_field_of_an_http_result_has_a_check_or_a_reason(name):
    components = document_of([], "", [])["components"]
    schemas, response = components["schemas"], components["responses"].get(name, {})
    schema = next((each["schema"] for each in response.get("content", {}).values()), schemas.get(name))
    schema = schemas.get(schema.get("$ref", "").rpartition("/")[2], schema)
    assert {*schema.get("properties", ()), *response.get("headers", ())} == listed_fields(name, inventory.HTTP)


def status(host, role, tier=0, parent=0, below=(), **fields):
    """Host 1 leads the only shard, host 2 follows, and two learners form a chain below host 1."""
    fields |= {"parent": parent, "following": "streaming"} if tier else {"membership": Membership.of({1: 1, 2: 2})}
    replica = admin.ShardStatus(1, role, 1, 0 if tier else 1, 0 if tier else host, 9, 9, 0, 1, 9, 500, 7, 1, **fields)
    children = [admin.ChildStatus(each, f"learner-{each}:7400", tier + 1, 0, True, (1,)) for each in below[:1]]
    return admin.StatusReply(
        *(0, host, shardraft.__version__, tier, parent, 5000, (replica,), tuple(children), admin.LevelStatus(6, 6, 6)),
        counters=(("turns", 1),),
        build=shardraft.build(),
        readiness=admin.Readiness(True),
        domain="" if tier else f"host-{host}",
        peers=() if tier else (admin.PeerStatus(3 - host, True),),
        events=(admin.RecentEvent("start", "started", 5000),),
        descendants=below,
        upstream=Upstream.CONNECTED if tier else Upstream.UNKNOWN,
    )


STATUSES = [
    status(1, "leader", below=(101, 201), followers=(admin.FollowerStatus(2, 9, 0, False),), sessions_used_percent=0),
    status(2, "follower"),
    status(101, "learner", 1, 1, (201,)),
    status(201, "learner", 2, 101),
]


def nested_replies(found, expected):
    if isinstance(expected, Fields):
        yield found, expected
        for name, each in expected.items():
            yield from nested_replies(getattr(found, name), each)
    elif isinstance(expected, list):
        for pair in zip(found, expected, strict=True):
            yield from nested_replies(*pair)


@pytest.fixture
def replies():
    """Each reply within a view and a health report, with what is expected of it."""
    shards = [Shard(1, KeyRange(b"", b""), Membership.of({1: 1, 2: 2}))]
    hosts = [HostAddress(host, f"host-{host}:7400") for host in (1, 2)]
    view = attrs.evolve(
        view_of(STATUSES),
        shard_map=SimpleNamespace(shards=shards, splits=(), marks=(), hosts=hosts, domain_of=str),
        learner_addresses=[
            admin.LearnerAddress(each.host, f"learner-{each.host}:7400", each.tier, each.parent)
            for each in STATUSES[2:]
        ],
        timestamp_seconds=time.time(),
    )
    expected = NewCluster(view, replace(WORLD, hosts=["host-1", "host-2"], shards=1), ENDPOINTS, {}, 3600)
    health = Health("healthy", (Finding("warning", "code", "reason", "remedy"),))
    assert not [*wrong_fields(view, expected.view()), *wrong_fields(health, expected.health(health))]
    return [*nested_replies(view, expected.view()), *nested_replies(health, expected.health(health))]


def test_each_field_of_a_view_and_of_health_has_a_check_or_a_reason(replies):
    for reply, expected in replies:
        assert fields_of(type(reply)) == expected.keys() | listed_fields(type(reply).__name__, {})


def wrong_value(value):
    if isinstance(value, bool):
        return not value
    if value is None or isinstance(value, int | float):
        return -1
    if isinstance(value, str | tuple | list | set | dict):
        return type(value)() if value else type(value)([99])
    return None


def test_a_wrong_field_of_a_view_or_of_health_is_noticed(replies):
    for reply, expected in replies:
        for name, each in expected.items():
            assert isinstance(each, Fields) or list(wrong_fields(wrong_value(getattr(reply, name)), each)), name


@pytest.mark.parametrize("tier", [1, 2, 3])
def test_a_reading_must_have_the_tier_that_follows_from_the_parents(tier):
    router = Mock()
    router.status_of.side_effect = STATUSES[2:]
    router.read.side_effect = [Mock(served_by="learner-101", tier=1), Mock(served_by="learner-201", tier=tier)]
    cluster = Mock(learners=WORLD.learners, endpoints=",".join, open_router=lambda _: nullcontext(router))
    with nullcontext() if tier == 2 else pytest.raises(CommandFailed, match=r"\.tier"):
        inspections.inspect_tiers(Mock(cluster=cluster))


@pytest.fixture
def caller(tmp_path):
    """Its router is a mock. It takes each variant and the last of each choice, and cancels no call."""
    (tmp_path / "history").mkdir()
    program = Program(tmp_path, "trio.1", SimpleNamespace(seed=1, accounts=2), Asyncio())
    program.random.random, program.variants.random = lambda: 0.9, lambda: 0
    program.random.choice = lambda choices: choices[-1]
    router = AsyncMock(causal=Mock(), bucket=lambda *_: router)
    return Caller(program, router, False, None)


@pytest.fixture
def failed_checks(tmp_path):
    return lambda *earlier: set(judged(*earlier, *History.read(tmp_path).events)[0])


@pytest.mark.parametrize("wrong", [{}, {"key": "b"}, {"value": b"w"}, {"revision": 2}, {"ttl_seconds": 1}])
def test_the_items_of_a_bucket_must_match_their_raw_items(caller, failed_checks, wrong):
    item = attrs.evolve(BucketItem("a", b"v", 1, None, ScanItem(b"keys/a", b"v", 1, None)), **wrong)
    caller.router.scan_page.return_value = BucketPage((item,), None, 0)
    asyncio.run(keys.scan(caller))
    assert failed_checks() == ({"results_are_consistent"} if wrong else set())


@pytest.mark.parametrize("cursor", [None, "more"])
def test_the_only_page_of_a_bucket_has_no_cursor(caller, failed_checks, cursor):
    caller.router.scan_page.return_value = BucketPage((), cursor, 0)
    asyncio.run(keys.read_in_bucket(caller))
    assert failed_checks() == ({"results_are_consistent"} if cursor else set())


@pytest.mark.parametrize("age", [0, None])
def test_the_age_of_a_bucket_scan_must_fit_its_policy(caller, failed_checks, age):
    caller.random.choice = lambda choices: choices[0]
    caller.router.scan = lambda **_: nullcontext(Mock(items=AsyncMock, age_seconds=age))
    asyncio.run(keys.iterate(caller))
    assert failed_checks() == (set() if age == 0 else {"results_are_consistent"})


@pytest.mark.parametrize("wrong", [{}, {"size_bytes": 202}, {"version": 1}])
def test_a_bucket_replica_must_have_its_size_and_a_new_version(caller, failed_checks, wrong):
    replica = Mock(get_all=AsyncMock(return_value={"a": b"v"}), **{"version": 2, "size_bytes": 207} | wrong)
    asyncio.run(streams._check_version_and_size(caller, replica, (1, {})))
    assert failed_checks() == ({"results_are_consistent"} if wrong else set())


@pytest.mark.parametrize("last", ["{1", "{1}"])
def test_children_must_end_at_the_separator(caller, failed_checks, last):
    caller.router.count.return_value, caller.router.children.return_value = 2, ["{0}", last]
    asyncio.run(keys.count(caller))
    assert failed_checks() == (set() if last == "{1" else {"scans_list_each_key_once"})


@pytest.mark.parametrize("is_seen", [True, False])
@pytest.mark.parametrize("written", [write(1, "1", 1), call("add", 1, counter=KEY, total=1)])
def test_the_token_of_an_http_write_must_cover_it(caller, failed_checks, written, is_seen):
    found = {"value": b"1", "revision": 1, "etag": '"1"'}
    found = found if is_seen else dict.fromkeys(found)
    caller.runtime, caller.router.read.return_value = Http(), Mock(tier=1, applied_index=1, age_seconds=None, **found)
    asyncio.run(keys._read_with_token(caller, written))
    assert bool(failed_checks(written)) != is_seen


@pytest.mark.parametrize("wrong", [{}, {"on": False}, {"silent_learners": (1,)}])
def test_the_reply_of_reshape_must_fit_the_cluster(caller, failed_checks, tmp_path, wrong):
    operator = Operator(Cluster(WORLD, None, tmp_path, caller.recorder, {}), Mock())
    operator.router.admin.reshape.return_value = attrs.evolve(splits.Reshaping(True, (101,)), **wrong)
    run.allow_splits(operator)
    assert bool(failed_checks()) == bool(wrong)


@pytest.mark.parametrize("wrong", [{}, {"endpoint": "host-2:7400"}, {"error": None}])
def test_an_unreachable_host_has_its_endpoint_and_an_error(caller, failed_checks, tmp_path, wrong):
    reply = attrs.evolve(shardraft_router.HostUnreachable("host-1:7400", shardraft_router.Unavailable("down")), **wrong)
    cluster = Cluster(WORLD, Mock(endpoints=ENDPOINTS), tmp_path, caller.recorder, {})
    cluster.open_router = lambda *_: nullcontext(Mock(status_of=lambda _: reply))
    assert not cluster._is_ready("host-1")
    assert bool(failed_checks()) == bool(wrong)


@pytest.mark.parametrize("name", ["LockHeld", "Overloaded", "TooStale", "NotYet", "Compacted"])
def test_the_numbers_of_an_error_are_recorded(name):
    numbers = dict.fromkeys([*PYTHON[name].values(), "shard"], 7)
    assert describe(getattr(shardraft_router, name)(**numbers)).items() >= numbers.items()


PROBLEM = {"title": "Service Unavailable", "status": 503, "code": "overloaded", "detail": "full", "applied": "no"}


@pytest.mark.parametrize(
    ("arguments", "good", "wrong"),
    [
        (
            ("put", KEY, b""),
            {"revision": 1, "ETag": '"1"', "Shardraft-Revision": "1"},
            {"ETag": "1", "Shardraft-Revision": "2"},
        ),
        (("delete", KEY), {"deleted": False, "revision": None}, {"deleted": True, "revision": 1}),
        (("keep", KEY, 2), {"ttl_seconds": 2}, {"ttl_seconds": 1}),
        (("children", "", "/"), {"items": [], "cursor": None}, {"cursor": "more"}),
        (("count",), PROBLEM | {"Retry-After": "1"}, {"title": "OK", "status": 504, "Retry-After": "0"}),
    ],
)
def test_the_http_client_notices_a_wrong_field(arguments, good, wrong):
    def request(fields):
        """The response has the fields both as its headers and as its body."""
        response = Mock(status=good.get("status", 200), headers=fields | {"Shardraft-Token": "token"})
        response.read.return_value = json.dumps(fields)
        client = GatewayClient(None, None)
        client.connect = lambda: Mock(getresponse=lambda: response)
        with suppress(GatewayError):
            getattr(client, arguments[0])(*arguments[1:])

    request(good)
    for name, value in wrong.items():
        with pytest.raises(AssertionError):
            request(good | {name: value})
