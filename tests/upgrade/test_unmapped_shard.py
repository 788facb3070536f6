"""Data directories in which hosts of 0.2.0 accepted a map without one of their splits."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from shardraft.admin.procedure import request_one
from shardraft.requests import AddressReply
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.lineage import SMALL_GAP
from shardraft_router import Bounded, open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.process.cluster import ProcessCluster
from tests.upgrade.released import LEVELS

ITEMS = {b"key/%d" % number: b"kept" for number in range(40)}
LEARNER = 101


def shardraft(cluster: ProcessCluster, *arguments: str) -> str:
    command = [sys.executable, "-m", "shardraft", *arguments, "--endpoint", str(cluster.endpoints[1])]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout


@pytest.mark.slow
@pytest.mark.parametrize("commit", [commit for commit, level in LEVELS.items() if level == 2])
@drill("range-unreachable")
def test_the_hosts_start_and_a_repair_brings_the_keys_back(tmp_path: Path, released: Path) -> None:
    cluster = ProcessCluster(tmp_path, hosts=3, shards=1, learners={LEARNER: (1,)})

    async def split() -> None:
        async with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            await router.put_many(ITEMS)
            await router.admin.split(1)

    async def drop_the_split() -> None:
        # The request that the ``recover`` of 0.2.0 sends if the split happens after its inventory.
        request = PushMapRequest(0, cluster.shard_map().with_splits((), 1 + SMALL_GAP))
        async with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            for endpoint in cluster.voter_endpoints:
                await router.admin._run(request_one(endpoint, request, AddressReply), None)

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
        cluster.wait_until_ready()
        trio.run(split)
        cluster.wait_until_ready()
        trio.run(drop_the_split)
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
