"""Kills a parent in a tree of twelve real learners in three tiers, and observes the result with ``shardraft tree``."""

from __future__ import annotations

import json
import signal
import subprocess

import pytest

from shardraft.testing import cluster
from tests.dev_cluster import SHARDRAFT

pytestmark = pytest.mark.slow

LONG_TIMEOUTS = {"limits": {"silence_ms_max": 30_000, "parent_hedge_ms": 30_000, "parent_lacks_ms_max": 30_000}}
"""Long timeouts, so that no learner leaves its parent just because the machine is busy."""
POLLS_MAX = 200


def test_only_the_children_of_a_killed_parent_change_parents() -> None:
    with cluster(shards=2, learners=(2, 4, 6), config=LONG_TIMEOUTS) as running:
        target = ["--endpoint", running.endpoint]
        command = [*SHARDRAFT, "tree", "--watch", "--json", "--interval", "0.1", *target]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:

            def parents_once_all_prove(learners: int, gone: int = 0) -> dict[int, int]:
                for _, line in zip(range(POLLS_MAX), watching.stdout, strict=False):
                    edges = [edge for edge in json.loads(line)["tree"] if edge["age_seconds"] is not None]
                    parents = {edge["child"]: edge["parent"] for edge in edges if edge["state"] == "streaming"}
                    if len(parents) == learners and gone not in (*parents, *parents.values()):
                        return parents
                raise AssertionError("the tree does not become whole")

            try:
                before = parents_once_all_prove(12)
                victim = before[before[max(before)]]
                running.kill(victim)
                after = parents_once_all_prove(11, victim)
            finally:
                watching.send_signal(signal.SIGINT)
                watching.communicate()
        assert watching.returncode == 0
        moved = {child for child in after if after[child] != before[child]}
        assert moved == {child for child in before if before[child] == victim}
        status = subprocess.run([*SHARDRAFT, "status", "--json", *target], capture_output=True, check=False)
        assert {edge["child"]: edge["parent"] for edge in json.loads(status.stdout)["tree"]} == after
