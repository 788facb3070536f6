"""The checked workloads, on disks that report each flush before they have merged for it."""

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation

pytestmark = pytest.mark.seeds


@pytest.mark.parametrize(
    "features", [{}, {"spares": 2}, {"splits": True}, {"transactions": True}, {"locks": True}], ids=str
)
def test_a_cluster_with_small_buffers_and_slow_merges_stays_correct_and_recovers(features):
    for seed in range(100):
        simulation = Simulation(SimulationOptions(seed=seed, seconds=6.0, **features))
        if simulation.world.config.limits.write_buffer_bytes_max >= 10_000:
            continue
        for process in simulation.world.processes.values():
            process.disk.merge_steps = 4
        assert simulation.run().faults
        if any(each.host and each.host.outbox.counters.delayed_replies for each in simulation.world.voters()):
            return
    pytest.fail("no run has delayed a reply")
