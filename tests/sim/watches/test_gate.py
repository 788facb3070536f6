"""The scenarios of ``gate_scenarios`` pass on the real source tree."""

import pytest

from tests.sim.watches.gate_scenarios import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_group_of_the_watch_is_whole(name):
    SCENARIOS[name](0)
