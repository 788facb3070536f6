"""``shardraft dev`` as a subprocess: starting, supervising and cleanly stopping a cluster."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from shardraft.cli.dev import stop_signals
from shardraft_router.blocking import open_router
from tests.dev_cluster import SHARDRAFT, DevCluster, dev_cluster, is_running
from tests.eventually import eventually
from tests.ports import reserve_ports

pytestmark = pytest.mark.slow

ALONE = ("--hosts", "1", "--shards", "2", "--learners", "0", "--no-http")
RANGES = ("--partitioning", "range")


def test_the_ready_file_names_every_process_of_the_cluster(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, "--shards", "3", "--learners", "1,1") as cluster:
        ready_info = cluster.ready_info
        assert set(ready_info) == {"hosts", "learners", "shards", "http"}
        assert ready_info["shards"] == 3
        assert [set(host) for host in ready_info["hosts"]] == [{"id", "endpoint", "pid", "data_dir"}] * 3
        assert [(host["id"], Path(host["data_dir"])) for host in ready_info["hosts"]] == [
            (number, cluster.data_dir / f"host-{number}") for number in (1, 2, 3)
        ]
        assert [set(learner) for learner in ready_info["learners"]] == [{"id", "tier", "parent", "endpoint", "pid"}] * 2
        tree = [(learner["id"], learner["tier"], learner["parent"]) for learner in ready_info["learners"]]
        assert tree == [(101, 1, 1), (201, 2, 101)]
        assert all(is_running(pid) for pid in cluster.pids)
        said = cluster.output.read_text()
        assert str(cluster.data_dir) in said
        assert all(endpoint in said for endpoint in cluster.endpoints)
        assert "shardraft put hello world" in said
        with closing(HTTPConnection(ready_info["http"], timeout=60)) as http:
            http.request("GET", "/v1/kv/absent")
            assert http.getresponse().status == 404
        assert cluster.stop(signal.SIGINT) == 0
        assert cluster.output.read_text().endswith("SIGINT: stopping the cluster\nstopped\n")


@pytest.mark.nightly
def test_fresh_makes_another_cluster_and_deletes_only_the_old_one(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, *ALONE) as cluster, open_router(cluster.endpoints) as router:
        router.put(b"old", b"")
    (cluster.data_dir / "logs" / "notes.txt").touch()
    assert "with --partitioning hash; give another --data-dir, or --fresh" in failing(tmp_path, *RANGES)[1]
    config = tmp_path / "limits.toml"
    config.write_text("value_bytes_max = 2_000_000")
    assert "belongs in [limits]" in failing(tmp_path, "--fresh", "--config", str(config))[1]
    assert (cluster.data_dir / "host-1").exists(), "a start that is refused deletes nothing"
    config.write_text("[limits]\nvalue_bytes_max = 2_000_000")
    with dev_cluster(tmp_path, *ALONE, *RANGES, "--fresh", "--config", str(config)) as cluster:
        with open_router(cluster.endpoints) as router:
            router.put(b"new", bytes(2_000_000))
            assert router.get(b"old") is None
            assert len({router.admin.shard_of(b"key%d" % number) for number in range(20)}) == 1
        assert (cluster.data_dir / "logs" / "notes.txt").exists()


def test_a_host_requires_assertions_and_dev_enables_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    with dev_cluster(tmp_path, *ALONE) as cluster:
        (address,) = cluster.endpoints
        ran = cluster.shardraft(
            "host", "--id=1", f"--listen={address}", f"--peer=1={address}", f"--data-dir={tmp_path}"
        )
    assert (ran.returncode, ran.stderr.count(b"\n")) == (2, 1)
    assert ran.stderr.startswith(b"error: a host needs its assertions: start it without python -O")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_stopped_cluster_leaves_no_process_and_restarts_with_its_data(tmp_path: Path, number: signal.Signals) -> None:
    with dev_cluster(tmp_path, *ALONE) as cluster:
        endpoints, pids = cluster.endpoints, cluster.pids
        assert cluster.shardraft("put", "k", "v").returncode == 0
        assert cluster.stop(number) == 0
        assert not any(is_running(pid) for pid in pids)
        assert not cluster.ready_file.exists()
    with dev_cluster(tmp_path) as cluster:
        assert cluster.endpoints == endpoints
        assert cluster.ready_info["shards"] == 2
        assert cluster.shardraft("get", "k").stdout == b"v\n"


def test_a_killed_host_is_started_again_and_the_ready_file_has_its_new_pid(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, *ALONE) as cluster:
        assert cluster.shardraft("put", "k", "v").returncode == 0
        (before,) = cluster.pids
        os.kill(before, signal.SIGKILL)
        eventually(lambda: cluster.pids != [before])
        assert cluster.shardraft("get", "k").stdout == b"v\n"
        assert f"host-1 (pid {before}) was killed by SIGKILL; starting it again" in cluster.output.read_text()


def test_with_no_restart_a_dead_host_stays_dead(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, *ALONE, "--no-restart") as cluster:
        (pid,) = cluster.pids
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: "not restarting it" in cluster.output.read_text())
        assert cluster.shardraft("get", "k", "--timeout", "0.5").returncode == 3
        assert cluster.process.poll() is None
        assert cluster.stop() == 0


@pytest.mark.nightly
def test_no_process_survives_a_killed_supervisor_and_the_next_one_waits_for_them(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, *ALONE) as cluster:
        pids = cluster.pids
        assert cluster.shardraft("put", "k", "v").returncode == 0
        cluster.process.kill()
        cluster.process.wait()
    with dev_cluster(tmp_path) as cluster:
        assert not any(is_running(pid) for pid in pids)
        assert cluster.shardraft("get", "k").stdout == b"v\n"


def failing(directory: Path, *arguments: str) -> tuple[int, str]:
    """Run a ``dev`` command that fails to start, and return its exit code and last error line."""
    command = [*SHARDRAFT, "dev", "--data-dir", str(directory / "data"), "--port=0", *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return ran.returncode, ran.stderr.strip().splitlines()[-1]


def test_a_second_dev_on_the_same_directory_is_refused(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, *ALONE) as cluster:
        code, line = failing(tmp_path)
        assert code == 1
        assert f"is in use by another shardraft dev (pid {cluster.process.pid})" in line


def test_a_port_in_use_is_reported_before_anything_starts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        code, line = failing(tmp_path, *ALONE, "--port", str(port))
    assert code == 2
    assert f"host-1 needs the address 127.0.0.1:{port}, but another program listens there" in line
    assert list(tmp_path.iterdir()) == [], "the next start may choose another port"


@pytest.mark.nightly
def test_a_cluster_on_random_ports_moves_to_a_requested_port_with_its_data(tmp_path: Path) -> None:
    layout = ("--shards", "2", "--learners", "1", "--no-http")
    with dev_cluster(tmp_path, *layout) as cluster:
        assert cluster.shardraft("put", "kept", "value").returncode == 0
    port = reserve_ports(4).start
    with dev_cluster(tmp_path, *layout, f"--port={port}") as cluster:
        assert cluster.endpoints == [f"127.0.0.1:{port + offset}" for offset in range(3)]
        assert cluster.shardraft("get", "kept").stdout.strip() == b"value"
        eventually(lambda: cluster.shardraft("health").returncode == 0)


def test_sighup_stops_the_cluster_unless_it_is_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # As nohup does.
    try:
        assert signal.SIGHUP not in stop_signals()
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        assert signal.SIGHUP in stop_signals()
    finally:
        signal.signal(signal.SIGHUP, before)


def test_dev_exits_with_the_error_of_a_host_that_cannot_start(tmp_path: Path) -> None:
    foreign = tmp_path / "data" / "host-1"
    foreign.mkdir(parents=True)
    (foreign / "holiday.jpg").touch()
    code, line = failing(tmp_path, *ALONE, "--no-restart")
    assert code == 1
    assert line.startswith("error: host-1 does not start: ")
    assert "host that never ran" in line
    assert list(foreign.parent.iterdir()) == [foreign], "it leaves what it found, and nothing else"


@pytest.mark.nightly
def test_commands_find_the_dev_cluster_in_the_default_directory(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "SHARDRAFT_ENDPOINT"}
    environment["XDG_DATA_HOME"] = str(tmp_path)
    ready = tmp_path / "ready.json"
    dev = subprocess.Popen(
        [*SHARDRAFT, "dev", *ALONE, "--port=0", "--ready-file", str(ready)], env=environment, stdout=subprocess.DEVNULL
    )
    try:
        eventually(lambda: ready.exists())
        (host,) = json.loads(ready.read_text())["hosts"]
        assert Path(host["data_dir"]) == tmp_path / "shardraft" / "dev" / "host-1"
        ran = subprocess.run([*SHARDRAFT, "put", "k", "v"], env=environment, capture_output=True, check=False)
        assert ran.returncode == 0, ran.stderr
    finally:
        dev.terminate()
        assert dev.wait(30) == 0


def test_the_fixture_reports_a_cluster_that_cannot_start(tmp_path: Path) -> None:
    cluster = DevCluster(tmp_path, "--hosts", "2")
    with pytest.raises(AssertionError, match="a group has 1, 3 or 5 voters"):
        cluster.wait_until_ready()
