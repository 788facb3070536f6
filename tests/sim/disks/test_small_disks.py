"""Snapshot transfers often run out of disk space: no process exits, and all replicas catch up once there is space."""

from __future__ import annotations

from collections import Counter

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

MANY_SNAPSHOTS = HostConfig(
    limits=Limits(
        log_bytes_max=3_000,
        log_held_bytes_max=3_000,
        log_hold_ms_max=200,
        flush_age_ms_max=50,
        snapshot_keep_ms=200,
        snapshot_order_ms_max=200,
        snapshot_retry_ms=50,
        snapshot_silence_ms_max=500,
        snapshot_again_ms_min=2_000,
        snapshot_again_ms_max=3_000,
    )
)
KINDS = ("small disk", "crash any", "crash learner", "cut learner", "isolate")


@pytest.mark.heavy
def test_invariants_hold_when_snapshots_run_out_of_disk_space() -> None:
    heard: Counter[str] = Counter()

    def hear(line: str) -> None:
        heard.update(
            name for name in ("SnapshotNotSpooled", "SnapshotNotStaged", "SnapshotInstalled") if f" {name} " in line
        )

    # Any change to the code changes which seeds have these events, so the test goes on until it has seen them all.
    for seed in range(40):
        world = SimulationOptions(seed=seed, shards=1, learners=(2,), seconds=8.0, kinds=KINDS, config=MANY_SNAPSHOTS)
        simulate(world, listener=hear)
        if len(heard) == 3:
            break
    assert all(heard[name] for name in ("SnapshotNotSpooled", "SnapshotNotStaged", "SnapshotInstalled")), heard
