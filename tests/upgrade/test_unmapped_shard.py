"""Data directories in which hosts of 0.2.0 accepted a map without one of their splits."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from shardraft.requests.placement import PushMapRequest
from shardraft.shards.lineage import SMALL_GAP
from shardraft_router import Bounded, open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.process.cluster import ProcessCluster
from tests.process.wire_client import ask
from tests.upgrade.conftest import await_earlier_cluster, run_command, run_python, versions

ITEMS = {b"key/%d" % number: b"kept" for number in range(40)}
LEARNER = 101
WRITE = """
import sys
from shardraft_router.blocking import open_router
with open_router(sys.argv[1], timeout_seconds=60) as router:
    router.put_many({key.encode(): b"kept" for key in sys.argv[2:]})
"""


def shardraft(cluster: ProcessCluster, *arguments: str) -> str:
    command = [sys.executable, "-m", "shardraft", *arguments, "--endpoint", str(cluster.endpoints[1])]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout


@pytest.mark.slow
@versions("0.2.0")
@drill("range-unreachable")
def test_the_hosts_start_and_a_repair_brings_the_keys_back(tmp_path: Path, released: Path) -> None:
    cluster = ProcessCluster(tmp_path, hosts=3, shards=1, learners={LEARNER: (1,)})

    async def check_keys() -> None:
        async with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            assert await router.get_many(ITEMS) == ITEMS
            await router.put_many(ITEMS)
            assert {(await router.read(key, Bounded(0))).value for key in ITEMS} == {b"kept"}

    def restart(*hosts: int) -> None:
        for host in hosts:
            cluster.processes[host].kill()
            cluster.processes[host].source_tree = None
        cluster.start(*hosts)

    try:
        for process in cluster.processes.values():
            process.source_tree = released
        cluster.start()
        await_earlier_cluster(cluster, "0.2.0")
        run_python(released, "-c", WRITE, cluster.endpoints[1], *(key.decode() for key in ITEMS))
        run_command(released, "split", "1", "--endpoint", cluster.endpoints[1], "--timeout=60")
        cluster.shards = 2
        await_earlier_cluster(cluster, "0.2.0")
        cluster.shards = 1
        # The request that the ``recover`` of 0.2.0 sends if the split happens after its inventory.
        request = PushMapRequest(1, cluster.shard_map().with_splits((), 1 + SMALL_GAP))
        for host in cluster.hosts:
            ask(cluster.endpoints[host], request)
        restart(*cluster.processes)
        cluster.leader_of(2)
        findings = printed_findings(cluster.endpoints[1])
        assert reported(findings, "range-unreachable", remedy="`--repair` loses nothing").severity == "unavailable"
        assert "shard 2: would be added" in shardraft(cluster, "recover")
        assert "shard 2: added" in shardraft(cluster, "recover", "--repair")
        cleared(findings, "range-unreachable")
        for _ in range(2):
            trio.run(check_keys)
            assert len(cluster.wait_until_ready().shards) == 2
            assert cluster.shard_status(LEARNER, 2).applied_index
            restart(*cluster.processes)
    finally:
        cluster.destroy()
