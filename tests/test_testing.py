"""``shardraft.testing``, and what an application sees when its cluster has custom limits or loses hosts."""

from __future__ import annotations

import os
import pickle
import socket
from functools import partial
from typing import Any

import anyio
import pytest

import shardraft
from shardraft.local.layout import LOOPBACK, ensure_layout
from shardraft.testing import AsyncCluster, BlockingCluster, cluster
from shardraft.testing.fixtures import shardraft_cluster  # noqa: F401
from shardraft_router.blocking import DeadlineExceeded, InvalidArgument, Put, Stale, TooLarge, Unavailable, open_router
from tests.dev_cluster import is_running
from tests.eventually import eventually


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.slow
def test_a_cluster_survives_the_loss_of_its_leader_and_cleans_up_on_exit(backend: str) -> None:
    async def main() -> None:
        async with shardraft.testing.cluster() as running, shardraft.open_router(running.endpoints) as router:
            pids = running.pids
            await router.put(b"key", b"value")
            killed = await running.kill_leader(b"key")
            assert not is_running(pids[killed])
            assert "became-leader" in running.log_of(killed)
            assert await running.leader(b"key") != killed
            assert await router.get(b"key") == b"value"
        assert not any(map(is_running, pids.values()))
        assert not running.data_dir.exists()

    anyio.run(main, backend=backend)


@pytest.mark.slow
def test_a_cluster_starts_again_if_a_port_is_taken_before_its_host_listens(monkeypatch) -> None:
    layouts = []

    def settle_and_take_the_first_port(data_dir, requested):
        layouts.append(ensure_layout(data_dir, requested))
        if len(layouts) == 1:
            intruder.bind((LOOPBACK, layouts[0].hosts[0].endpoint.port))
            intruder.listen()
        return layouts[-1]

    monkeypatch.setattr("shardraft.testing.clusters.ensure_layout", settle_and_take_the_first_port)
    with socket.socket() as intruder, cluster(hosts=1, shards=1) as running, open_router(running.endpoints) as router:
        router.put(b"key", b"value")
    assert len(layouts) == 2


@pytest.mark.parametrize("name", ["hosts", "shards", "learners", "config"])
def test_a_cluster_argument_of_the_wrong_type_is_named(name: str) -> None:
    with pytest.raises(TypeError, match=f"{name} must be"):
        shardraft.testing.cluster(**{name: 1.5})


def test_the_async_and_blocking_clusters_have_the_same_public_names() -> None:
    assert {name for name in set(dir(AsyncCluster)) ^ set(dir(BlockingCluster)) if name[0] != "_"} == set()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"hosts": 2}, "hosts, not 2"),
        ({"shards": 0}, "1 to 1024 shards"),
        ({"learners": (0, 1)}, "has no parents"),
        ({"partitioning": "ring"}, "not 'ring'"),
        ({"config": {"heartbeat_ms": 10}}, r"belongs in \[raft\]"),
    ],
)
def test_invalid_cluster_arguments_are_refused(arguments: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidArgument, match=said), cluster(**arguments):
        pass


@pytest.mark.slow
def test_without_a_majority_an_error_is_both_unavailable_and_deadline_exceeded(request: pytest.FixtureRequest) -> None:
    running = request.getfixturevalue("shardraft_cluster")

    def unavailable(call: Any, *arguments: bytes) -> Unavailable | None:
        with pytest.raises(DeadlineExceeded) as raised:
            call(*arguments, timeout_seconds=0.1)
        # Until a surviving leader steps down, its own timeout may be the cause.
        return raised.value if isinstance(raised.value, Unavailable) else None

    with open_router() as router:
        router.put(b"key", b"value")
        for hosts, said in (((1, 2), "no majority"), ((3,), "no host can be reached")):
            for host in hosts:
                running.kill(host)
            router.status()
            for call, arguments in ((router.get, [b"key"]), (router.put, [b"key", b""])):
                error = eventually(partial(unavailable, call, *arguments))
                assert said in str(error)
                assert isinstance(pickle.loads(pickle.dumps(error)), DeadlineExceeded)
    with pytest.raises(Unavailable, match="no majority to elect one"):
        running.kill_leader()


@pytest.mark.slow
def test_an_increased_value_size_limit_applies_from_the_first_call_of_a_client() -> None:
    value = os.urandom(5 << 20)
    with cluster(learners=1, config={"limits": {"value_bytes_max": len(value)}}) as running:
        for name, *arguments in (("put", b"a", value), ("put_many", {b"b": value}), ("batch", [Put(b"c", value)])):
            with open_router(running.endpoints, timeout_seconds=60) as router:
                getattr(router, name)(*arguments)
        with open_router(running.endpoints, timeout_seconds=60) as router:
            with pytest.raises(TooLarge, match=f"above the limit of {len(value)}"):
                router.put(b"d", value + b"!")
            assert router.value_bytes_max() == len(value)
            assert sorted(key for key, found in router.scan(ordered=False) if found == value) == [b"a", b"b", b"c"]
            eventually(lambda: (reading := router.read(b"a", Stale())).tier == 1 and reading.value == value)
