"""``--processes`` derives each process's options, and refuses those that cannot work."""

import socket
from pathlib import Path

import attrs
import pytest

from shardraft.cli import main
from shardraft.config import HostConfig, Limits
from shardraft.errors import InvalidArgument, StorageError
from shardraft.local.sizes import PROCESSES_MAX
from shardraft.platform.processes import machine_memory_bytes
from shardraft.server.options import ServerOptions
from shardraft.server.processes import gateway, host_service
from shardraft.server.processes.options import check_unclaimed, process_options
from shardraft.server.startup.config_file import default_config, read_config
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.identity import create_data_directory
from shardraft.tls.authority import Authority
from shardraft.types import Endpoint
from tests.ports import reserve_ports

A, B = Endpoint("a", 7400), Endpoint("b", 7400)
MACHINE = ServerOptions(
    host=1, listen=Endpoint("0.0.0.0", 9000), data_dir=Path("data"), peers=((1, A), (2, B)), processes=3
)


def test_process_0_is_unchanged_and_its_siblings_join():
    assert process_options(MACHINE, 0) == MACHINE
    last = process_options(MACHINE, 2)
    assert (last.host, last.listen.port, last.announced) == (2001, 9002, "a:7402")
    assert (last.data_dir, last.peers, last.join) == (Path("data/host-2001"), (), (A, B))


def test_process_0_founds_no_cluster_beside_a_sibling_with_data(tmp_path):
    create_data_directory(tmp_path / "host-1001", b"c" * 16, 1001)
    machine = attrs.evolve(MACHINE, data_dir=tmp_path)
    assert process_options(machine, 0).no_bootstrap
    assert [each.port for each in process_options(attrs.evolve(machine, peers=((1, A),)), 0).join] == [7401, 7402]


def test_a_machine_with_two_names_is_one_failure_domain():
    machine = attrs.evolve(MACHINE, advertise=Endpoint("alias", 7400))
    assert {process_options(machine, index).domain for index in range(3)} == {"alias"}


@pytest.fixture
def ports():
    return reserve_ports(4)


@pytest.fixture
def refusal(tmp_path, monkeypatch, capsys, caplog, ports):
    """Return a function that runs a host with further arguments, in which ``{0}`` to ``{3}`` are free addresses."""

    def run(arguments, exit_code=2):
        line = f"host --data-dir data --listen {{0}} {arguments}".format(*(f"127.0.0.1:{port}" for port in ports))
        assert main.run(line.split()) == exit_code
        return capsys.readouterr().err + str([(each.msg, each.fields) for each in caplog.records])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host_service, "log_to_stderr", lambda *_: None)
    monkeypatch.setattr(host_service.signal, "signal", lambda *_: None)
    return run


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ("--id 1000 --join {3}", "choose an id below 1000"),
        ("--id 1 --join {3} --http {1}", "choose another port for --http"),
        ("--id 1 --join {3} --advertise 127.0.0.1:65535", "from 1 to 65534"),
        (f"--id 1 --join {{3}} --processes {PROCESSES_MAX + 1}", f"1<=x<={PROCESSES_MAX}"),
        ("--id 1 --peer 1={0}", "--shards 2"),
        ("--id 1 --shards 2 --peer 1={3}", "give --advertise"),
        ("--id 1 --shards 2 --peer 1={0} --peer 2={1} --peer 3={3}", "choose ports further apart"),
        ("--id 1 --shards 2 --peer 1={0} --peer 2={2} --peer 1001={3}", "another --id"),
        ("--id 1 --join {3} --certificates ca/host-1", "run shardraft certificates host 1 --processes 2"),
    ],
)
def test_unusable_options_are_refused_before_anything_is_written(refusal, arguments, remedy):
    Authority.create(Path("ca"), "test").issue("host-1", "host", host=1)
    assert remedy in refusal(f"--processes 2 {arguments}")
    assert not Path("data").exists()


def test_a_port_in_use_is_refused_and_low_memory_is_logged(refusal, ports, monkeypatch):
    monkeypatch.setattr(gateway, "PORT_WAIT_SECONDS", 0)
    monkeypatch.setattr(host_service, "machine_memory_bytes", lambda: (2 << 30) - 1)
    with socket.create_server(("127.0.0.1", ports[1])):
        log = refusal("--id 1 --join {3} --processes 2", 1)
    assert f"{ports[1]} for host 1001: stop the program" in log
    assert "low-memory" in log


@pytest.mark.parametrize("count", ["", "--processes 2"])
def test_a_count_that_would_abandon_data_is_refused(refusal, count):
    create_data_directory(Path("data/host-2001"), b"c" * 16, 2001)
    Path("data/host-3001/lost+found").mkdir(parents=True)
    assert "start with --processes 3. To lower the count, run shardraft drain 2001 and" in refusal(
        f"--id 1 --join {{3}} {count}"
    )


def test_only_its_own_siblings_leave_a_directory_blank(tmp_path):
    (tmp_path / "host-1001").mkdir()
    with pytest.raises(StorageError, match="not empty"):
        create_data_directory(tmp_path, b"c" * 16, 2)
    create_data_directory(tmp_path, b"c" * 16, 1)


@pytest.mark.parametrize("index", [1, 2])
def test_a_claimed_id_or_address_stops_that_new_sibling_and_all_higher_ones(tmp_path, index):
    def check(hosts, learners=()):
        shard_map = ShardMap.bootstrap(b"c" * 16, tuple(HostAddress(*each) for each in hosts.items()), 1)
        check_unclaimed(process_options(attrs.evolve(MACHINE, data_dir=tmp_path), index), shard_map, dict(learners))

    check({1: "former:7400", 1001: "former:7401"})
    check({5: "a:7400", 1005: "a:7401"})
    with pytest.raises(InvalidArgument, match="belongs to the host at c:7400"):
        check({1: "a:7400", 1001: "c:7400"})
    with pytest.raises(InvalidArgument, match="remove host 4 first"):
        check({1: "a:7400", 4: "a:7401"})
    with pytest.raises(InvalidArgument, match="belongs to the learner at c:7400: use --processes 1"):
        check({1: "a:7400"}, {1001: "c:7400"})
    create_data_directory(tmp_path / "host-1001", b"c" * 16, 1001)
    check({1: "a:7400", 1001: "forwarded:7400"})


def test_default_budgets_cover_the_machine_and_settings_apply_to_each_process(tmp_path):
    assert default_config(1) == HostConfig()
    shared = default_config(8).limits
    assert shared.disk_free_bytes_min == 8 * Limits().disk_free_bytes_min
    assert shared.snapshot_bytes_per_second_max * 8 == Limits().snapshot_bytes_per_second_max
    (tmp_path / "file").write_text("[limits]\ndisk_free_bytes_min = 100_000_000\nsnapshot_bytes_per_second_max = 5")
    given = read_config(tmp_path / "file", 8).limits
    assert (given.disk_free_bytes_min, given.snapshot_bytes_per_second_max) == (100_000_000, 5)
    assert given.disk_regained_bytes == shared.disk_regained_bytes


@pytest.mark.parametrize(
    ("group", "file"),
    [
        ("0::/slice/unit", "slice/memory.max"),
        ("0::/slice/unit", "slice/unit/memory.high"),
        ("4:memory:/unit", "memory/memory.limit_in_bytes"),
    ],
)
def test_the_limit_of_an_enclosing_control_group_bounds_the_memory(tmp_path, group, file):
    files = {"proc/self/cgroup": group, f"sys/fs/cgroup/{file}": "4096", "sys/fs/cgroup/memory.max": "max"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert machine_memory_bytes(tmp_path) == 4096
