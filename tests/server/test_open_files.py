"""A process's files and sockets fit its limit on open files, or it refuses to start."""

import re
import socket
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import InvalidArgument
from shardraft.server.startup import open_files
from shardraft.transport.pools import inbound_sockets_max
from shardraft_router.blocking import open_router
from tests.ports import reserve_port

OPEN_AT_START = 10
LIMITED = """
import resource, runpy, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (32, int(sys.argv.pop(1))))
runpy.run_module("shardraft", run_name="__main__")
"""


def minimum_in(text):
    return int(re.search(r"needs at least (\d+)", text)[1])


@pytest.fixture
def fit(monkeypatch):
    def fit_within(hard, config, hosts, telemetry):
        monkeypatch.setattr(open_files, "raise_open_files_limit", lambda wanted: min(wanted, hard))
        return open_files.fit_open_files(config, hosts, telemetry)

    monkeypatch.setattr(open_files, "count_open_files", lambda: OPEN_AT_START)
    return fit_within


@pytest.mark.parametrize("hosts", [1, 3, 50])
@pytest.mark.parametrize("limits", [Limits(), Limits(connections_max=2, reserved_connections_max=1000)])
def test_everything_fits_from_the_named_minimum_on(fit, hosts, limits):
    config, telemetry = HostConfig(limits=limits), Mock()
    with pytest.raises(InvalidArgument) as refusal:
        fit(32, config, hosts, telemetry)
    minimum = minimum_in(str(refusal.value))
    with pytest.raises(InvalidArgument):
        fit(minimum - 1, config, hosts, telemetry)
    for hard in [*range(minimum, minimum + 100), *range(minimum + 100, 6000, 97)]:
        fitted, sockets_max = fit(hard, config, hosts, telemetry)
        general, reserved = fitted.limits.connections_max, fitted.limits.reserved_connections_max
        inbound = inbound_sockets_max(general, reserved, fitted.transport.refusals_max)
        assert inbound + 2 * hosts <= sockets_max <= hard - OPEN_AT_START - open_files.FILES_MAX
        assert general >= 1
        assert reserved >= hosts


@pytest.mark.parametrize(("hard", "connections_max"), [(256, 73), (1024, 744), (8192, 4096)])
def test_only_a_low_limit_reduces_the_connections_and_is_logged(fit, hard, connections_max):
    telemetry = Mock()
    assert fit(hard, HostConfig(), 3, telemetry)[0].limits.connections_max == connections_max
    warned = [call.kwargs for call in telemetry.warn.call_args_list]
    assert warned == ([{"open_files_max": hard, "connections_max": connections_max}] if hard < 8192 else [])


@pytest.mark.slow
@pytest.mark.parametrize("spare", [0, 150])
def test_a_host_keeps_writing_during_bursts_of_connections(tmp_path, spare):
    port = reserve_port()
    address, log_path = f"127.0.0.1:{port}", tmp_path / "log"

    def command(hard):
        options = ["--id=1", f"--listen={address}", f"--peer=1={address}", f"--data-dir={tmp_path / 'data'}"]
        return [sys.executable, "-c", LIMITED, str(hard), "host", *options]

    refused = subprocess.run(command(64), capture_output=True, text=True, check=False)
    assert refused.returncode == 2
    assert not (tmp_path / "data").exists()
    with ExitStack() as stack:
        log = stack.enter_context(log_path.open("w"))
        host = stack.enter_context(subprocess.Popen(command(minimum_in(refused.stderr) + spare), stderr=log))
        stack.callback(host.kill)
        router = stack.enter_context(open_router(address, timeout_seconds=60))
        router.put("first", b"")
        for _ in range(4):
            with ExitStack() as burst:
                for _ in range(500):
                    burst.enter_context(socket.create_connection(("127.0.0.1", port)))
                router.put_many({f"key/{number}": bytes(500_000) for number in range(20)})
        assert host.poll() is None
    assert "Too many open files" not in log_path.read_text()
