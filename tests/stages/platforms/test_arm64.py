"""The hand-written C and the stored formats on ARM64, under qemu-user."""

import random
import shlex
import sys

import pytest

from compiling.modules import WRITTEN_IN_C
from shardraft.cli import main
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.stages.platforms.running import copy_sources, prepare, run

# qemu-user 7.2 refuses the default map of 128 GiB. A host under emulation is slow, but must keep its leadership.
CONFIG = "limits.state_bytes_max = 500_000_000\nraft.election_timeout_ms = 5000\n"


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The command that runs Python for ARM64 in a copy of the sources, whose C modules are built for ARM64."""
    directory, tree = prepare("arm64"), copy_sources(tmp_path_factory.mktemp("tree"))
    headers = directory / "root/usr/include"
    flags = ["-O3", "-Wall", "-Werror", "-shared", "-fPIC", "-fwrapv", f"-I{headers}/python3.11", "-idirafter", headers]
    for source in WRITTEN_IN_C:
        run("aarch64-linux-gnu-gcc", *flags, tree / source, "-o", (tree / source).with_suffix(".so"))
    run(sys.executable, "-m", "compileall", "-q", tree / "shardraft", tree / "router")
    return ("env", f"--chdir={tree}", f"PYTHONPATH={tree}:{tree}/router", str(directory / "python"))


def test_the_c_modules(python):
    assert "aarch64" in run(*python, "-c", "import os, shardraft.octets.native; print(os.uname().machine)")
    tests = ["tests/octets", "tests/platform/test_at_once.py", "tests/storage/test_writers.py"]
    assert "skipped" not in run(*python, "-m", "pytest", "-m", "not (heavy or slow or nightly)", *tests)


@pytest.fixture
def cluster(tmp_path):
    created = ProcessCluster(tmp_path, shards=2, limits=CONFIG)
    yield created
    created.destroy()


def test_a_mixed_cluster_exchanges_data_directories_and_a_backup(python, cluster, tmp_path):
    expected, generator = {}, random.Random(1)
    endpoint = f"--endpoint={cluster.endpoints[3]}"

    def check_and_write(leader):
        eventually(lambda: main.run(["transfer", "--all", f"--to={leader}", endpoint]) == 0, within_seconds=120)
        sizes = [(generator.randrange(1, 60), generator.choice((0, 9, 300, 5000))) for _ in range(500)]
        items = {b"k" + generator.randbytes(key): generator.randbytes(value) for key, value in sizes}
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            assert dict(router.scan(prefix="k")) == expected
            router.put_many(items)
        expected.update(items)

    for emulated in (1, 2):
        cluster.destroy()
        for host, process in cluster.processes.items():
            process.forks = host != emulated
            # The shell drops the native interpreter from the command.
            process.wrapper = () if process.forks else ("sh", "-c", f'exec {shlex.join(python)} "$@"')
        cluster.start()
        cluster.wait_until_ready(within_seconds=300)
        check_and_write(leader=1)
        assert main.run(["compact", "--timeout=60", endpoint]) == 0  # Now the state has keys too, not only the log.
        check_and_write(leader=2)
    assert main.run(["backup", f"{tmp_path}/backup", "--timeout=60", endpoint]) == 0
    cluster.destroy()
    run(*python, "-m", "shardraft", "export", f"--from={tmp_path}/backup", tmp_path / "emulated")
    assert main.run(["export", f"--from={tmp_path}/backup", f"{tmp_path}/native"]) == 0
    assert (tmp_path / "emulated").read_bytes() == (tmp_path / "native").read_bytes()
    assert (tmp_path / "emulated").read_bytes().count(b"\n") == len(expected)
