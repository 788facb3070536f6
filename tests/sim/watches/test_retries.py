"""A batch that is in the log twice makes its changes once (docs/protocol/watches.md)."""

import pytest

from tests.sim.watches.retry_scenarios import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", range(3))
def test_a_watch_gets_a_retried_write_once(name, seed):
    SCENARIOS[name](seed)
