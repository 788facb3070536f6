"""What a gateway logs about an outage."""

import signal

import pytest

from tests.eventually import eventually
from tests.gateway.calling import Caller, head
from tests.gateway.test_processes import running, status_of
from tests.ports import reserve_port


@pytest.mark.slow
def test_a_gateway_logs_the_start_and_the_end_of_an_outage_of_its_watches(tmp_path, capfd):
    address, call, log = f"127.0.0.1:{reserve_port()}", Caller(reserve_port()), []

    def has_logged(text):
        log.append(capfd.readouterr().err)
        return text in "".join(log)

    command = f"host --id 1 --listen {address} --peer 1={address} --shards 1".split()
    with (
        running(*command, "--data-dir", str(tmp_path)) as host,
        running("gateway", "--endpoint", address, "--http", f"127.0.0.1:{call.port}"),
    ):
        eventually(lambda: status_of(call, "/v1/kv/key") == 404)
        with call.connect(head("GET", "/v1/watch/key")) as watch:
            assert watch.recv(12) == b"HTTP/1.1 200"
            host.send_signal(signal.SIGSTOP)
            eventually(lambda: has_logged("the watches have found no up-to-date replica"))
            host.send_signal(signal.SIGCONT)
            eventually(lambda: has_logged("the watches have an up-to-date replica again"))
