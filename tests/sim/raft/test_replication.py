"""The scenarios of log replication."""

import pytest

from tests.sim.raft.replication_scenarios import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_keeps_every_invariant(name):
    SCENARIOS[name](0)
