"""Real hosts under ``--processes``: a crash, a changed count, an emptied process and a killed supervisor."""

import os
import shutil
import signal
from contextlib import closing
from http.client import HTTPConnection

import pytest

from shardraft.cli import main
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router
from tests.dev_cluster import is_running
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.cluster import ProcessCluster
from tests.process.server_process import ServerProcess

pytestmark = pytest.mark.slow


class Machine(ServerProcess):
    def __init__(self, folder):
        *ports, self.http_port = reserve_ports(5)
        address, config = Endpoint("127.0.0.1", ports[0]), folder / "quick.toml"
        config.write_text("[planner]\nsettle_ms = 0\nmanual_ms = 0\nidle_poll_ms = 1000\n")
        super().__init__("host", 1, address, folder / "data", f"--peer=1={address}", "--shards=2", f"--config={config}")

    def start_with(self, *arguments):
        self.more_arguments = arguments
        self.start()
        self.wait_for_event("all-processes-ready")

    def pids(self):
        return [int(path.read_text()) for path in (self.data_dir / "lock", *self.data_dir.glob("*-*/lock"))]

    def get(self, path):
        with closing(HTTPConnection("127.0.0.1", self.http_port, timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return f"{response.status} {response.read().decode()}"

    def command(self, line):
        return main.run([*line.split(), f"--endpoint={self.endpoint}"])

    def await_voters(self, *hosts):
        def is_placed():
            voters = {host for shard in router.admin.view().shards for host in shard.voters}
            return voters == set(hosts) and router.admin.health().verdict == "healthy"

        with open_router(str(self.endpoint), timeout_seconds=30) as router:
            eventually(is_placed, within_seconds=60)


@pytest.fixture
def machine(tmp_path):
    process = Machine(tmp_path)
    yield process
    process.destroy()


def test_an_enlarged_host_has_one_gateway_and_no_process_outlives_the_supervisor(machine):
    machine.start()
    machine.await_voters(1)
    assert machine.stop() == 0
    machine.start_with("--processes=2", f"--http=127.0.0.1:{machine.http_port}")
    eventually(lambda: machine.get("/readyz").startswith("200"))
    eventually(lambda: 'shardraft_ready{host="1001"} 1' in machine.get("/metrics"))
    first, second = machine.pids()
    os.kill(first, signal.SIGSTOP)
    try:
        assert machine.get("/readyz").startswith("503")
    finally:
        os.kill(first, signal.SIGKILL)
    machine.wait_for_event("process-ended", reason=f"host 1 (pid {first}) was killed")
    eventually(lambda: machine.get("/readyz").startswith("200"))
    assert machine.pids()[1] == second
    machine.kill()
    eventually(lambda: not any(map(is_running, machine.pids())))


def test_the_id_of_a_learner_below_another_host_is_refused_although_a_host_hangs(tmp_path):
    cluster = ProcessCluster(tmp_path, shards=1, learners={1004: (2,)})
    address, seed = Endpoint("127.0.0.1", reserve_ports(3)[0]), cluster.processes[1].endpoint
    joining = ServerProcess("host", 4, address, tmp_path / "joining", f"--join={seed}", "--processes=3")
    try:
        cluster.start()
        cluster.wait_until_ready()
        cluster.processes[3].send_signal(signal.SIGSTOP)
        joining.start()
        assert joining.exit_code(60) == 2
        assert "the id 1004, which belongs to the learner at" in str(joining.events)
        assert not list(joining.data_dir.glob("host-*"))
    finally:
        joining.destroy()
        cluster.destroy()


def test_a_machine_with_the_id_of_another_is_refused_before_its_sibling_joins(machine, tmp_path):
    machine.start()
    machine.await_voters(1)
    address = Endpoint("127.0.0.1", reserve_ports(2)[0])
    duplicate = ServerProcess("host", 1, address, tmp_path / "duplicate", f"--join={machine.endpoint}", "--processes=2")
    try:
        duplicate.start()
        assert duplicate.exit_code(60) == 1
        assert "host 1 votes in that cluster already" in str(duplicate.events)
        assert not list(duplicate.data_dir.glob("host-*"))
    finally:
        duplicate.destroy()


@pytest.mark.nightly
def test_the_count_is_lowered_and_raised_again_and_process_0_rejoins_alone(machine, capsys):
    machine.start_with("--processes=4")
    machine.await_voters(1, 1001, 2001, 3001)
    for line in ("put key kept", "drain 3001", "member remove --host 3001"):
        assert machine.command(line) == 0
    assert machine.stop() == 0
    shutil.rmtree(machine.data_dir / "host-3001")
    machine.start_with("--processes=3")
    machine.await_voters(1, 1001, 2001)
    assert machine.stop() == 0
    for path in machine.data_dir.iterdir():
        if not path.name.startswith("host-"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    machine.start_with("--processes=4", "--rejoin-if-empty")
    machine.wait_for_event("rejoined", host=1)
    eventually(lambda: machine.command("drain 3001 --undo") == 0)
    machine.await_voters(1, 1001, 2001, 3001)
    assert machine.command("get key") == 0
    assert "kept" in capsys.readouterr().out
