"""``shardraft member``: adding, removing and replacing the host processes of a running cluster."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

from shardraft_router import open_router
from tests.cli.test_commands import out
from tests.dev_cluster import SHARDRAFT, DevCluster, dev_cluster
from tests.eventually import eventually
from tests.ports import reserve_port

pytestmark = pytest.mark.slow


class Newcomer:
    """A host process started with ``shardraft host --join``."""

    def __init__(self, host: int, directory: Path, cluster: DevCluster) -> None:
        self.host = host
        self.address = f"127.0.0.1:{reserve_port()}"
        self.log = directory / f"host-{host}.log"
        data_dir = str(directory / f"host-{host}")
        self._command = [
            *SHARDRAFT, "host", "--id", str(host), "--listen", self.address, "--data-dir", data_dir,
            "--empty", "--join", ",".join(cluster.endpoints),
        ]  # fmt: skip
        self.start()

    def start(self) -> None:
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        eventually(lambda: b" started " in self.log.read_bytes(), within_seconds=30)

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(30)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DevCluster]:
    with dev_cluster(tmp_path, "--shards", "2", "--learners", "0") as running:
        yield running


@pytest.fixture
def newcomers(cluster: DevCluster, tmp_path: Path) -> Iterator[list[Newcomer]]:
    with ExitStack() as stack:
        made = []
        for host in (4, 5):
            made.append(Newcomer(host, tmp_path, cluster))
            stack.callback(made[-1].stop)
        yield made


def voters(cluster: DevCluster) -> list[list[int]]:
    status = json.loads(cluster.shardraft("status", "--json").stdout)
    return [shard["voters"] for shard in status["shards"]]


def member(cluster: DevCluster, *arguments: str) -> dict[str, Any]:
    ran = cluster.shardraft("member", *arguments, "--json", "--within", "60")
    assert ran.returncode == 0, ran.stderr.decode()
    value: dict[str, Any] = json.loads(ran.stdout)
    return value


@pytest.mark.nightly
def test_hosts_are_added_made_leader_removed_and_replaced(cluster: DevCluster, newcomers: list[Newcomer]) -> None:
    fourth = newcomers[0]
    out(cluster.shardraft("put", "life/a", "before"))
    added = member(cluster, "add", "--host", "4", "--at", fourth.address)
    assert [each["voters"] for each in added["done"]] == [[1, 2, 3, 4], [1, 2, 3, 4]]
    assert member(cluster, "add", "--host", "4", "--at", fourth.address) == {"done": [], "failed": []}, (
        "it is so already"
    )

    # Remove the host that leads all shards.
    out(cluster.shardraft("transfer", "--all", "--to", "1"))
    removed = cluster.shardraft("member", "remove", "--host", "1")
    assert sorted(line.partition(" (")[0] for line in out(removed).splitlines()) == [
        "shard 1: host 1 is removed, voters 2 3 4",
        "shard 2: host 1 is removed, voters 2 3 4",
    ]
    assert removed.stderr.endswith(b"host 1 holds no replicas: it can be stopped\n")
    out(cluster.shardraft("transfer", "--all", "--to", "4"))
    assert out(cluster.shardraft("get", "life/a")) == "before\n"

    # The new host restarts from its persisted shards and peer addresses.
    fourth.stop()
    fourth.start()
    eventually(lambda: cluster.shardraft("put", "life/b", "after").returncode == 0, within_seconds=30)

    # Replace a dead host. Its replacement is staging before it becomes a voter.
    third = cluster.ready_info["hosts"][2]["pid"]
    subprocess.run(["kill", "-STOP", str(third)], check=True)
    try:
        replaced = cluster.shardraft("member", "replace", "--host", "3", "--by", "5")
        lines = sorted(line.partition(" (")[0] for line in out(replaced).splitlines())
        assert lines == [f"shard {shard}: host 5 replaces host 3, voters 2 4 5" for shard in (1, 2)]
        assert out(cluster.shardraft("get", "life/b")) == "after\n"
        assert voters(cluster) == [[2, 4, 5], [2, 4, 5]]
    finally:
        subprocess.run(["kill", "-CONT", str(third)], check=True)


async def add_unseen(cluster: DevCluster, host: int) -> dict[int, str]:
    """Add a host that never ran to shard 1 through the admin API, and return the addresses that the cluster knows."""
    async with open_router(cluster.endpoints) as router:
        await router.admin.change_members(1, add=host)
        return await router.admin.addresses()


@pytest.mark.nightly
def test_an_invalid_membership_change_is_refused_with_a_reason(cluster: DevCluster) -> None:
    def last_line(code: int, *arguments: str) -> str:
        ran = cluster.shardraft("member", *arguments)
        assert (ran.returncode, ran.stdout) == (code, b"")
        return ran.stderr.decode().splitlines()[-1]

    assert last_line(2, "remove", "--host", "9") == "error: there is no host 9 in this cluster: its hosts are 1 2 3"
    missing = last_line(2, "replace", "--host", "3", "--by", "9", "--timeout", "1")
    assert missing.startswith("error: host 9 cannot be reached: start it")
    second = cluster.endpoints[1]
    wrong = last_line(1, "add", "--host", "3", "--at", second)
    assert wrong == f"error: host 2 answers at {second}, not host 3: correct the address"
    absent = last_line(3, "add", "--host", "9", "--at", "127.0.0.1:1", "--timeout", "1")
    assert "host 1 cannot reach host 9 at 127.0.0.1:1 (Connection refused): start it first" in absent
    assert trio.run(add_unseen, cluster, 9) == dict(enumerate(cluster.endpoints, start=1)), "nothing has changed"
    assert "staging; remove them to give that change up" in last_line(1, "remove", "--host", "3", "--shard", "1")
    assert member(cluster, "remove", "--host", "9", "--shard", "1")["done"][0]["voters"] == [1, 2, 3]
    assert voters(cluster) == [[1, 2, 3], [1, 2, 3]]
