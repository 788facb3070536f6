"""Learners that have lost their hosts, in an outage or through a restore."""

from __future__ import annotations

import json
import re
import shutil
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

import shardraft_router
from shardraft.cli.main import run
from shardraft.deploy.installing.observer import Observer
from shardraft.errors import Conflict
from shardraft.gateway import Gateway
from shardraft.local.layout import LOOPBACK, SHARDRAFT
from shardraft.reporting import EXIT_UNAVAILABLE
from shardraft.storage.backup_file import BackupFile
from shardraft.types import Upstream
from shardraft_router import Stale
from shardraft_router.blocking import open_router
from shardraft_router.runtime import cluster_choice
from tests.eventually import eventually
from tests.gateway.calling import served
from tests.process.cluster import free_endpoint, process_cluster

pytestmark = pytest.mark.slow


def test_the_view_has_the_learner_that_it_asks_without_the_voters(tmp_path, capsys):
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101]}) as cluster:
        cluster.processes[1].kill()
        with open_router(str(cluster.endpoints[101])) as router:
            view = router.admin.view()
        endpoint = str(cluster.endpoints[101])
        assert run(["status", "--endpoint", endpoint]) == EXIT_UNAVAILABLE
        assert re.search(r"(?m)^\W*101\W+1\W+none", capsys.readouterr().out)
        assert run(["status", "--json", "--endpoint", endpoint]) == EXIT_UNAVAILABLE
        assert [each["id"] for each in json.loads(capsys.readouterr().out)["learners"]] == [101, 201]
        with served(Gateway(endpoint, takes_plain=True)) as call:
            learners = call("GET", "/ui/api/cluster").json["learners"]
            assert [(each["id"], each["is_reachable"]) for each in learners] == [(101, True), (201, True)]
            assert call("GET", "/readyz").status == 200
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


def restore(cluster, backup):
    host = cluster.processes[1]
    host.kill()
    shutil.rmtree(host.data_dir)
    assert run(["restore", backup, "--id", "1", "--data-dir", str(host.data_dir)]) == 0
    host.start()


def test_a_router_and_a_gateway_without_learners_notice_a_restore(tmp_path, caplog):
    backup = str(tmp_path / "backup")
    with process_cluster(tmp_path, hosts=1, shards=1) as cluster:
        assert run(["backup", backup, "--endpoint", *cluster.voter_endpoints]) == 0
        with served(Gateway(cluster.voter_endpoints, takes_plain=True)) as call:
            assert call("GET", "/readyz").status == 200
            restore(cluster, backup)
            eventually(lambda: b"restart their programs and gateways" in call("GET", "/readyz").body)
            assert call("GET", "/readyz").status == 503
    assert caplog.text.count("refuses this router") == 1
    assert "open a new client (restart the program)" in caplog.text


def test_a_parent_that_has_just_restarted_makes_an_empty_learner_wait(tmp_path):
    backup, limits = str(tmp_path / "backup"), "[limits]\nparent_search_ms_max = 600_000"
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101]}, limits=limits) as cluster:
        host, parent, child = cluster.processes.values()
        assert run(["backup", backup, "--endpoint", *cluster.voter_endpoints]) == 0
        restore(cluster, backup)
        parent.wait_for_event("stranded")
        # Without the restored host, the restarted parent cannot know that it is stranded.
        for process in (child, parent, host):
            process.kill()
        shutil.rmtree(child.data_dir)
        cluster.start(101, 201)
        child.wait_for_event("connection-refused", text="has just restarted")
        parent.kill()
        shutil.rmtree(parent.data_dir)
        cluster.start(1, 101)
        cluster.wait_until_ready()


@pytest.mark.nightly
def test_an_archiver_notices_a_restore_although_a_stranded_learner_answers_it(tmp_path):
    backup = str(tmp_path / "backup")
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1]}) as cluster:
        assert run(["backup", backup, "--endpoint", *cluster.voter_endpoints]) == 0
        command = [*SHARDRAFT, "archive", tmp_path / "archive", "--endpoint", ",".join(all_endpoints(cluster))]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as archiver:
            try:
                eventually(lambda: dict(cluster.status(1).counters).get("archived_timestamp_seconds"))
                restore(cluster, backup)
                assert "belongs to another cluster" in archiver.communicate(timeout=30)[1]
            finally:
                archiver.kill()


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
        restore(cluster, backup)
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


@pytest.mark.nightly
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


def all_endpoints(cluster):
    """Return the endpoints of the hosts and the learners, as a client's directory from ``deploy`` lists them."""
    return list(map(str, cluster.endpoints.values()))


@pytest.mark.parametrize(
    "command",
    [
        "backup saved",
        "recover",
        "archive saved --once",
        "export saved",
        *("status", "health", "tree", "hosts", "shards", "clients", "locks", "plan", "expect", "du", "compact"),
    ],
)
def test_a_command_ignores_stranded_learners_among_its_endpoints(restored, command, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    assert run([*command.split(), "--endpoint", ",".join(all_endpoints(restored))]) == 0
    assert "stays on the former cluster" not in caplog.text


def test_a_backup_is_of_the_restored_cluster_unless_it_may_be_meant_for_the_learners(restored, tmp_path):
    with open_router(all_endpoints(restored)) as router:
        router.get("k")  # With the cluster's id in the router's hello, the learners refuse it in another way.
        router.admin.backup(BackupFile(tmp_path / "saved"))
        with pytest.raises(Conflict, match="give only stranded learners"):
            router.admin.backup(BackupFile(tmp_path / "stale"), stale=True)
    assert run(["export", str(tmp_path / "keys"), "--from", str(tmp_path / "saved")]) == 0
    assert '"new"' in (tmp_path / "keys").read_text()


def test_an_installation_does_not_print_the_warning_of_its_router(restored, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(
        "shardraft.deploy.installing.observer.open_router",
        lambda endpoints, **options: open_router(endpoints, certificates=False),
    )
    endpoint = restored.endpoints[101]
    manifest = SimpleNamespace(
        role="learner", id=101, processes=1, address=endpoint.host, port=endpoint.port, endpoints=()
    )
    assert Observer(manifest, {}, tmp_path, tmp_path).status(str(endpoint)).upstream is Upstream.STRANDED
    assert "former cluster" not in caplog.text


def test_a_stranded_learner_is_not_ready_but_its_data_can_be_saved(restored, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert restored.status(201).readiness.ready is False
    at_learner = ["--stale", "--endpoint", str(restored.endpoints[201])]
    assert run(["export", "direct", *at_learner]) == 0
    assert run(["backup", "saved", *at_learner]) == 0
    assert run(["export", "from-backup", "--from", "saved"]) == 0
    assert all('"old"' in (tmp_path / name).read_text() for name in ("direct", "from-backup"))
