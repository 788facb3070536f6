"""Reservations that block writes work among hosts and routers of different versions."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shardraft.levels import RANGES_LEVEL
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import in_tiers
from tests.upgrade.released import LEVELS


@pytest.mark.slow
@pytest.mark.parametrize(
    "commit", in_tiers(each for each in LEVELS if LEVELS[each] >= RANGES_LEVEL), ids=lambda each: each[:7]
)
def test_old_and_new_routers_commit_a_busy_range_in_a_mixed_cluster(tmp_path, released):
    cluster = ProcessCluster(tmp_path, hosts=3, shards=6)
    cluster.processes[2].source_tree = released
    try:
        cluster.start()
        cluster.wait_until_ready()
        for prefix, tree in (("old/", released), ("new/", Path(__file__).parents[2])):
            command = [sys.executable, Path(__file__).with_name("scanning_client.py"), prefix, *cluster.voter_endpoints]
            environment = os.environ | {"PYTHONPATH": f"{tree}:{tree / 'router'}"}
            assert subprocess.run(command, cwd=tree, env=environment, timeout=120, check=False).returncode == 0
    finally:
        cluster.destroy()
