"""All guarantees hold while time slices end at different points on each replica."""

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

FREQUENT_FLUSHES = HostConfig(limits=Limits(flush_age_ms_max=50))
WORKLOADS = [
    {"locks": True},
    {"transactions": True, "splits": True},
    {"readers": 2, "watchers": 2, "local_replicas": True},
    {"machines": True},
    {"contention": True},
]


@pytest.mark.heavy
@pytest.mark.parametrize("workload", WORKLOADS, ids="-".join)
def test_invariants_hold_with_slow_reads(workload):
    options = SimulationOptions(seed=1, seconds=6.0, kinds=("slow reads",), config=FREQUENT_FLUSHES, **workload)
    assert simulate(options).faults_by_kind["slow reads"] > 0
