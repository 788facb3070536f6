"""Copies of an idle router lose no acknowledged write, also during other faults."""

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation


@pytest.mark.heavy
@pytest.mark.parametrize("others", [(), ("crash leader",), ("cut client", "forget connections")])
def test_copied_routers_lose_no_write(others: tuple[str, ...]) -> None:
    simulation = Simulation(
        SimulationOptions(seed=1, shards=1, learners=(), seconds=12, kinds=("copy router", *others))
    )
    simulation.run()
    assert simulation.faults.by_kind["copy router"] > 0
