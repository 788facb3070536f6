"""``--http``: the gateway as the child of a host or learner."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardraft.server.processes.gateway import GatewayProcess, listen_for_http
from shardraft.server.processes.supervisor import ChildCommand
from shardraft.types import Endpoint
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.gateway.access import add_token, bearer
from tests.gateway.calling import Caller
from tests.ports import reserve_port
from tests.rules import ROOT

pytestmark = pytest.mark.slow


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*SHARDRAFT, *arguments], stdin=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def status_of(call: Caller, path: str) -> int | None:
    try:
        return call("GET", path).status
    except ConnectionError:
        return None


def children_of(parent: int) -> list[int]:
    tasks = Path(f"/proc/{parent}/task")
    return [int(pid) for children in tasks.glob("*/children") for pid in children.read_text().split()]


def child_of(parent: int) -> int:
    (child,) = children_of(parent)
    return child


def test_a_host_restarts_its_gateway_and_stops_it_on_exit(tmp_path: Path) -> None:
    address, call = f"127.0.0.1:{reserve_port()}", Caller(reserve_port())
    command = f"host --id 1 --listen {address} --peer 1={address} --shards 1 --http 127.0.0.1:{call.port}".split()
    with running(*command, "--data-dir", str(tmp_path)) as host:
        eventually(lambda: status_of(call, "/readyz") == 200)
        assert call("PUT", "/v1/kv/k", b"v").status == 200
        gateway = child_of(host.pid)
        os.kill(gateway, signal.SIGKILL)
        eventually(lambda: not Path(f"/proc/{gateway}").exists())
        assert call("GET", "/v1/kv/k").body == b"v", "a caller waits for the next gateway"
        host.send_signal(signal.SIGSTOP)
        assert status_of(call, "/healthz") == 200, "a host that is busy is not to be restarted"
    with running(*command, "--data-dir", str(tmp_path)) as host:
        eventually(lambda: status_of(call, "/v1/kv/k") == 200)
        host.terminate()
        assert host.wait(60) == 0
        assert status_of(call, "/healthz") is None


def test_a_starting_learner_is_healthy_but_not_ready(tmp_path: Path) -> None:
    call = Caller(reserve_port())
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = f"learner --id 9 --listen 127.0.0.1:{reserve_port()} --parent 127.0.0.1:{silent.getsockname()[1]}"
        with running(*command.split(), "--data-dir", str(tmp_path), "--http", f"127.0.0.1:{call.port}"):
            eventually(lambda: status_of(call, "/healthz") == 200)
            assert "does not answer" in call("GET", "/readyz").problem(503)["detail"]


@pytest.mark.trio
async def test_the_port_of_a_gateway_that_keeps_dying_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardraft.server.processes.supervisor.BACK_OFF_SECONDS", 0.001)
    listener = listen_for_http(Endpoint("127.0.0.1", 0))
    warnings: list[str] = []
    gateway = GatewayProcess(listener, [], warnings.append)
    (child,) = gateway.children.values()
    child.command = ChildCommand(child.name, ("false",))
    await gateway.run()
    assert ["ended with exit code 1" in each for each in warnings] == [True] * 5 + [False]
    assert warnings[-1].endswith("is closed")
    assert listener.fileno() == -1


def test_the_example_mounts_the_app_in_fastapi(cluster, tmp_path):
    call, token = Caller(reserve_port()), bearer(add_token(tmp_path / "tokens.json", "demo", "write"))
    command = [
        sys.executable,
        "-m",
        "uvicorn",
        f"--app-dir={ROOT}/examples",
        "mounted_gateway:app",
        f"--port={call.port}",
    ]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"SHARDRAFT_ENDPOINT": cluster.endpoint}) as program:
        try:
            eventually(lambda: status_of(call, "/store/healthz") == 200)
            for key, value in (("greeting", b"Ahoy"), ("%FE", b"e"), ("%FF", b"f")):
                assert call("PUT", f"/store/v1/kv/{key}", value, **token).status == 200
            call("GET", "/store/v1/kv/%FE").problem(401)
            assert call("GET", "/store/v1/kv/%FE", **token).body == b"e"
            assert call("GET", "/greet/Ada").json == {"text": "Ahoy, Ada", "visits": 1}
            assert call("GET", "/store/openapi.json", **token).json["servers"] == [{"url": "/store"}]
        finally:
            program.kill()
