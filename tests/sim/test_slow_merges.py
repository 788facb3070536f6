"""The checked workloads, on disks that report each flush before they have merged for it."""

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation

pytestmark = pytest.mark.seeds


@pytest.mark.parametrize("features", [{}, {"spares": 2}, {"splits": True}, {"transactions": True}], ids=str)
def test_a_cluster_with_small_buffers_and_slow_merges_stays_correct_and_recovers(features):
    simulations = (Simulation(SimulationOptions(seed=seed, seconds=6.0, **features)) for seed in range(100))
    simulation = next(each for each in simulations if each.world.config.limits.write_buffer_bytes_max < 10_000)
    for process in simulation.world.processes.values():
        process.disk.merge_steps = 4
    assert simulation.run().faults
    hosts = [process.host for process in simulation.world.voters() if process.host is not None]
    assert any(host.outbox.counters.delayed_replies for host in hosts)
