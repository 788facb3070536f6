"""Learners that have lost their hosts, in an outage or through a restore."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import pytest

import shardraft_router
from shardraft.cli.main import run
from shardraft.local.layout import LOOPBACK, SHARDRAFT
from shardraft.types import Upstream
from shardraft_router import Stale
from shardraft_router.blocking import open_router
from shardraft_router.runtime import cluster_choice
from tests.eventually import eventually
from tests.process.cluster import free_endpoint, process_cluster

pytestmark = pytest.mark.slow


def test_the_view_has_the_learner_that_it_asks_without_the_voters(tmp_path):
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101]}) as cluster:
        cluster.processes[1].kill()
        with open_router(str(cluster.endpoints[101])) as router:
            view = router.admin.view()
    assert {edge.child: edge.endpoint for edge in view.edges} == {
        learner: str(cluster.endpoints[learner]) for learner in (101, 201)
    }
    assert [each.host for each in view.unreachable] == [1]


def test_a_cut_off_learner_among_the_endpoints_changes_the_verdict_only_if_it_is_expected(tmp_path):
    limits = "[limits]\nparent_search_ms_max = 600_000"
    with process_cluster(
        tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101], 301: [201]}, limits=limits
    ) as cluster:
        for learner in (301, 201, 101):
            cluster.processes[learner].kill()
        cluster.start(201, 301)
        eventually(lambda: (child := cluster.status(301)) and child.parent and not cluster.status(1).children)
        with open_router([str(cluster.endpoints[each]) for each in (1, 201)]) as router:
            view = router.admin.view()
            assert [(each.host, each.parent) for each in view.learners] == [(201, 0), (301, 201)]
            health = router.admin.health()
            router.put("k", b"missed")
            assert router.admin.health().verdict == "healthy"
            assert (health.verdict, [each.code for each in health.findings]) == ("healthy", ["learner-stale"])
            assert run(["expect", "201", "--endpoint", *cluster.voter_endpoints]) == 0
            assert router.admin.health().verdict == "degraded"


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    """A restored host with the value "new", and two tiers of stranded learners with the value "old"."""
    directory = tmp_path_factory.mktemp("restored")
    with process_cluster(directory, hosts=1, shards=1, learners={101: [1], 201: [101]}) as cluster:
        host, backup = cluster.processes[1], str(directory / "backup")
        with open_router(cluster.voter_endpoints) as router:
            router.put("k", b"old")
        assert run(["backup", backup, "--endpoint", str(host.endpoint)]) == 0
        cluster.wait_until_ready()
        host.kill()
        shutil.rmtree(host.data_dir)
        assert run(["restore", backup, "--id", "1", "--data-dir", str(host.data_dir)]) == 0
        host.start()
        with open_router(cluster.voter_endpoints, timeout_seconds=30) as router:
            router.put("k", b"new")
        eventually(lambda: cluster.status(201).upstream is Upstream.STRANDED)
        yield cluster


def read_blocking(endpoints):
    with open_router(list(map(str, endpoints)), timeout_seconds=30) as router:
        return router.read("k", Stale()).value


async def read_async(endpoints):
    async with shardraft_router.open_router(list(map(str, endpoints)), timeout_seconds=30) as router:
        return (await router.read("k", Stale())).value


with_each_driver = pytest.mark.parametrize(
    "read", [read_blocking, partial(anyio.run, read_async)], ids=["blocking", "async"]
)


@with_each_driver
def test_a_new_router_prefers_even_a_slow_host_to_stranded_learners(restored, read, caplog, monkeypatch):
    monkeypatch.setattr(cluster_choice, "STRANDED_WAIT_US_MAX", 60_000_000)
    with ThreadPoolExecutor() as threads:
        restored.processes[1].send_signal(signal.SIGSTOP)
        try:
            value = threads.submit(read, restored.endpoints.values())
            eventually(lambda: "no answer within" in caplog.text)
        finally:
            restored.processes[1].send_signal(signal.SIGCONT)
        assert value.result() == b"new"
    assert "stays on the former cluster" not in caplog.text


@with_each_driver
@pytest.mark.parametrize("dead_endpoints", [0, 3])
def test_a_router_without_another_choice_uses_stranded_learners_and_says_so(restored, read, dead_endpoints, caplog):
    dead = [free_endpoint() for _ in range(dead_endpoints)]
    assert read([restored.endpoints[101], restored.endpoints[201], *dead]) == b"old"
    assert caplog.text.count("stays on the former cluster") == 1


@pytest.mark.parametrize("asked", [1, 101])
def test_the_health_of_both_clusters_warns_of_all_tiers(restored, asked):
    with open_router(str(restored.endpoints[asked])) as router:
        expected = ("learner-stranded", "warning", (101, 201))
        eventually(lambda: expected in [(f.code, f.severity, f.hosts) for f in router.admin.health().findings])


def test_a_view_is_complete_despite_a_silent_endpoint(restored):
    with socket.create_server((LOOPBACK, 0)) as silent:
        endpoints = [*restored.voter_endpoints, f"{LOOPBACK}:{silent.getsockname()[1]}"]
        with open_router(endpoints) as router:
            router.get("k")
            assert router.admin.health(timeout_seconds=2).verdict == "healthy"


def test_a_command_prints_the_warning_as_one_line(restored):
    command = [*SHARDRAFT, "get", "k", "--stale", "--endpoint", str(restored.endpoints[201])]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stderr.splitlines()
    assert any("is stranded" in line for line in lines)
    assert all(line.startswith("warning: ") for line in lines)


@with_each_driver
def test_a_silent_endpoint_delays_a_stale_read_only_up_to_the_limit(restored, read, monkeypatch):
    monkeypatch.setattr(cluster_choice, "STRANDED_WAIT_US_MAX", 200_000)
    monkeypatch.setattr("shardraft_router.runtime.hello_wait.CONNECT_SECONDS_MAX", 600)
    with socket.create_server((LOOPBACK, 0)) as silent:
        assert read([restored.endpoints[201], f"{LOOPBACK}:{silent.getsockname()[1]}"]) == b"old"
