"""``--processes`` and ``--http-processes``: several gateway processes on one port."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardraft.cli.gateway import gateway_command
from shardraft.gateway.counters import CPU_SECONDS, CounterTable, create_counter_file
from shardraft.local.sizes import PROCESSES_MAX
from shardraft.server.processes.shared_port import SharedPortService
from shardraft.server.processes.supervisor import ChildCommand
from shardraft.server.telemetry import Telemetry
from shardraft.testing import BlockingCluster
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, rest_of
from tests.gateway.test_processes import child_of, children_of, running, status_of
from tests.ports import reserve_port

REQUESTS, STREAMS = "shardraft_http_request_duration_seconds_count", "shardraft_http_streams"
CPU, START = "shardraft_gateway_process_cpu_seconds_total", "shardraft_gateway_process_start_time_seconds"


def scrape(call: Caller) -> dict[str, float]:
    lines = call("GET", "/metrics").body.decode().splitlines()
    samples = [line.split() for line in lines if line.startswith(("shardraft_http", "shardraft_gateway"))]
    return {name: float(value) for name, value in samples}


def open_watches(stack: ExitStack, call: Caller, count: int) -> list[socket.socket]:
    watches = [stack.enter_context(call.connect(head("GET", "/v1/watch/spread"))) for _ in range(count)]
    assert all(watch.recv(12) == b"HTTP/1.1 200" for watch in watches)
    return watches


@pytest.mark.slow
def test_processes_share_connections_and_metrics_and_are_replaced(cluster: BlockingCluster, call: Caller) -> None:
    names, call = {*scrape(call), "shardraft_gateway_log_lines_dropped_total"}, Caller(reserve_port())
    arguments = "--processes=2", f"--http=127.0.0.1:{call.port}", "--endpoint", cluster.endpoint
    with running("gateway", *arguments) as supervisor, ExitStack() as stack:
        eventually(lambda: status_of(call, "/healthz") == 200)
        open_watches(stack, call, 6)
        assert [call("GET", "/v1/kv/spread").status for _ in range(5)] == [404] * 5
        for before in (scrape(call), scrape(call)):
            assert (before.keys(), before[REQUESTS], before[STREAMS]) == (names, 5, 6)
        first, second = children_of(supervisor.pid)
        os.kill(first, signal.SIGKILL)
        eventually(lambda: first not in children_of(supervisor.pid) and scrape(call)[STREAMS] == 3)
        os.kill(second, signal.SIGKILL)
        eventually(lambda: second not in children_of(supervisor.pid) and scrape(call)[STREAMS] == 0)
        assert call("GET", "/v1/kv/spread").status == 404
        after = scrape(call)
        assert (after[REQUESTS], after["shardraft_http_client_errors_total"]) == (6, 6)
        assert after[START] == pytest.approx(before[START], abs=1)
        assert after[CPU] > before[CPU]
        (watch,) = open_watches(stack, call, 1)
        supervisor.terminate()
        assert rest_of(watch).endswith(b"\r\n0\r\n\r\n")
        assert supervisor.wait(60) == 0
        assert status_of(call, "/healthz") is None


def has_exited(pid: int) -> bool:
    try:
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True


@pytest.mark.slow
def test_the_gateway_processes_of_a_host_exit_with_their_supervisor(tmp_path: Path) -> None:
    address, call = f"127.0.0.1:{reserve_port()}", Caller(reserve_port())
    command = f"host --id 1 --listen {address} --peer 1={address} --shards 1 --http 127.0.0.1:{call.port}".split()
    with running(*command, "--http-processes=2", "--data-dir", str(tmp_path)) as host:
        eventually(lambda: status_of(call, "/readyz") == 200)
        assert call("PUT", "/v1/kv/k", b"v").status == 200
        first, second = children_of(supervisor := child_of(host.pid))
        os.kill(supervisor, signal.SIGKILL)
        eventually(lambda: has_exited(first) and has_exited(second))
        assert call("GET", "/v1/kv/k").body == b"v"
        host.terminate()
        assert host.wait(60) == 0


@pytest.mark.trio
async def test_a_process_that_hangs_receives_a_limited_number_of_connections() -> None:
    """The first child never reads its channel, and the test reads that of the second."""
    channels: list[socket.socket] = []

    def command_of(index: int, channel: int) -> ChildCommand:
        channels.append(stack.enter_context(socket.socket(fileno=os.dup(channel))))
        return ChildCommand(str(index), ("cat",))

    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0), backlog=200) as listener, trio.fail_after(60):
        for _ in range(200):
            socket.create_connection(listener.getsockname()).close()
        service = SharedPortService(listener, 2, command_of, Telemetry(0), inherited=[], on_exit=print)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.run)
            for _ in range(130):
                await trio.lowlevel.wait_readable(channels[1])
                os.close(socket.recv_fds(channels[1], 1, 1)[1][0])
            nursery.cancel_scope.cancel()
        assert listener.fileno() == -1


def test_a_replacement_continues_the_counters_of_its_predecessor() -> None:
    descriptor = create_counter_file(2)
    for index in (0, 1, 0):
        table = CounterTable(descriptor, index)
        table.publish(CPU_SECONDS, 1)
        table.publish(CPU_SECONDS, 2)
        table.clear_gauges(index)
    os.close(descriptor)
    assert table.total(CPU_SECONDS) == 6


@pytest.mark.parametrize("count", [0, PROCESSES_MAX + 1])
def test_the_number_of_processes_is_limited(count: int) -> None:
    assert f"1<=x<={PROCESSES_MAX}" in CliRunner().invoke(gateway_command, [f"--processes={count}"]).output
