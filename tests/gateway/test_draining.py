"""``--http-drain``: after a stop signal, a gateway fails its probe but still serves."""

import re
import signal
import time
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from shardraft.cli.common.http_drain import DRAIN_SECONDS_MAX
from shardraft.cli.gateway import gateway_command
from shardraft.gateway.serving import STOP_SECONDS_MAX as GATEWAY_STOP_SECONDS_MAX
from shardraft.server.processes.service import GRACE_SECONDS
from shardraft.server.processes.supervisor import STOP_SECONDS_MAX
from tests.eventually import eventually
from tests.gateway.calling import Caller
from tests.gateway.test_processes import running, status_of
from tests.ports import reserve_port, reserve_ports
from tests.rules import ROOT

COMMANDS = ("gateway", "gateway --processes=2", "host", "host --processes=2 --http-processes=2")


@contextmanager
def serving(command, drain_seconds, cluster, directory):
    call, address = Caller(reserve_port()), f"127.0.0.1:{reserve_ports(2)[0]}"
    arguments = [*command.split(), f"--http=127.0.0.1:{call.port}", f"--http-drain={drain_seconds}"]
    if command.startswith("host"):
        arguments += ["--id=1", f"--listen={address}", f"--peer=1={address}", "--shards=2", f"--data-dir={directory}"]
    else:
        arguments += ["--endpoint", cluster.endpoint]
    with running(*arguments) as process:
        # Connections go to the processes in turn, so both have started after two responses.
        eventually(lambda: status_of(call, "/readyz") == status_of(call, "/readyz") == 200)
        yield process, call


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_draining_gateway_fails_its_probe_and_serves_until_a_second_interrupt(command, cluster, tmp_path):
    with serving(command, DRAIN_SECONDS_MAX, cluster, tmp_path) as (process, call):
        process.terminate()
        eventually(lambda: status_of(call, "/readyz") == status_of(call, "/readyz") == 503)
        assert call("GET", "/readyz").problem(503)["detail"] == "this gateway is stopping"
        eventually(lambda: call("GET", "/healthz").headers["connection"] == "close")
        assert call("PUT", "/v1/kv/draining", b"v").status == 200
        process.send_signal(signal.SIGINT)
        process.wait(DRAIN_SECONDS_MAX - 5)
        eventually(lambda: status_of(call, "/healthz") is None)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_gateway_stops_after_its_drain(command, cluster, tmp_path):
    # This is longer than a host without the option waits for its gateway.
    with serving(command, 5, cluster, tmp_path) as (process, call):
        began = time.monotonic()
        process.terminate()
        assert process.wait(60) == 0
        assert time.monotonic() - began >= 5
        assert status_of(call, "/healthz") is None


@pytest.mark.slow
@pytest.mark.parametrize("command", ["host", "host --http-processes=2"])
def test_the_gateway_of_a_killed_host_frees_its_port_without_a_drain(command, cluster, tmp_path):
    with serving(command, DRAIN_SECONDS_MAX, cluster, tmp_path) as (process, call):
        process.kill()
        eventually(lambda: status_of(call, "/healthz") is None, within_seconds=DRAIN_SECONDS_MAX - 5)


@pytest.mark.parametrize("seconds", [-1, DRAIN_SECONDS_MAX + 1, "nan"])
def test_the_drain_is_limited(seconds):
    result = CliRunner().invoke(gateway_command, [f"--http-drain={seconds}"])
    assert f"between 0 and {DRAIN_SECONDS_MAX} seconds" in result.output


@pytest.mark.parametrize(
    "name", ["shardraft-gateway.service", "shardraft-host@.service", "shardraft-learner@.service", "statefulset.yaml"]
)
def test_the_stop_deadlines_of_the_examples_include_the_longest_drain(name):
    text = (ROOT / "examples/deploy" / name).read_text()
    [seconds] = re.findall(r"(?:TimeoutStopSec=|terminationGracePeriodSeconds: )(\d+)", text)
    stops = 1 if "gateway" in name else 2  # A host stops after its gateway.
    assert int(seconds) >= DRAIN_SECONDS_MAX + GATEWAY_STOP_SECONDS_MAX + stops * (STOP_SECONDS_MAX + GRACE_SECONDS)
