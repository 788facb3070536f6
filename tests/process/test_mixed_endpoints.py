"""A router refuses endpoints that lead to a single host and to another cluster, and accepts lists that only look so."""

import socket

import pytest

import shardraft_router
from shardraft import testing
from shardraft.cli.main import run
from shardraft_router.blocking import InvalidArgument, open_router
from shardraft_router.runtime import seed_check

pytestmark = pytest.mark.slow

REFUSAL = "the endpoints belong to different clusters"


@pytest.fixture(scope="module")
def first():
    with testing.cluster(hosts=1, learners=1, shards=1) as started:
        yield started


@pytest.fixture(scope="module")
def second():
    with testing.cluster(hosts=1, shards=1) as started:
        yield started


@pytest.fixture
def patient(monkeypatch):
    """Make the result independent of how soon the hosts answer."""
    monkeypatch.setattr(seed_check, "GREETING_WAIT_US_MAX", 600_000_000)


def host_of(cluster):
    return cluster.endpoints[0]


@pytest.mark.usefixtures("patient")
def test_no_call_reaches_either_cluster_until_the_list_is_corrected(first, second):
    with open_router([host_of(first), host_of(second)], timeout_seconds=60) as router:
        for call in (
            router.lock("report").acquire,
            lambda: router.put("key", b""),
            lambda: router.get("key"),
            lambda: router.transact(lambda transaction: transaction.add("key")),
            router.register("key", b"").start,
            router.watch().__enter__,
            router.open_replica("").open,
        ):
            with pytest.raises(InvalidArgument, match=REFUSAL):
                call()
    for cluster in (first, second):
        with open_router(host_of(cluster), timeout_seconds=60) as router, router.lock("report", wait_seconds=0):
            assert router.get("key") is None


@pytest.mark.anyio
@pytest.mark.usefixtures("patient")
async def test_the_async_router_refuses_too(first, second):
    async with shardraft_router.open_router([host_of(first), host_of(second)], timeout_seconds=60) as router:
        with pytest.raises(InvalidArgument, match=REFUSAL) as refusal:
            await router.put("key", b"")
    assert refusal.value.applied == "no"


def test_health_and_status_report_the_other_cluster(first, second, capsys):
    options = [f"--endpoint={host_of(second)}", f"--endpoint={host_of(first)}", "--timeout=60"]
    assert run(["health", *options]) == 1
    assert REFUSAL in capsys.readouterr().out
    assert run(["status", *options]) == 0
    assert REFUSAL in capsys.readouterr().err
    assert run(["status", "--json", *options]) == 0
    assert REFUSAL in capsys.readouterr().err


@pytest.mark.usefixtures("patient")
def test_a_single_host_may_be_listed_with_its_learner_another_name_and_a_closed_port(first):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        others = [host_of(first).replace("127.0.0.1", "localhost"), f"127.0.0.1:{unused.getsockname()[1]}"]
        for _ in range(6):  # A router picks its first endpoint at random.
            with open_router([host_of(first), first.endpoint_of(101), *others], timeout_seconds=60) as router:
                assert router.put("innocent", b"")


def test_a_silent_endpoint_does_not_prevent_the_first_call(second):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [host_of(second), f"127.0.0.1:{silent.getsockname()[1]}"]
        with open_router(endpoints, timeout_seconds=60) as router:
            assert router.put("innocent", b"")
