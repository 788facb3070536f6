"""Simulations that found a cluster while hosts crash, and then empty a random subset of its disks."""

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate


def checked(seed, hosts=3, listener=None):
    options = SimulationOptions(seed=seed, hosts=hosts, learners=(), seconds=0.1, empty_disks=True)
    return simulate(options, listener=listener).checked


@pytest.mark.heavy
def test_an_intact_disk_keeps_its_entries():
    assert checked(1)["entries_protected"] > 0


@pytest.mark.heavy
def test_a_host_rejoins_at_feature_level_0():
    """Any new message changes which disks a seed empties, so the test tries several seeds that stay at level 0."""

    def rejoins(seed):
        lines = []
        counts = checked(seed, listener=lines.append)
        assert any("the first cluster is at level 0" in line for line in lines)
        return counts["hosts_rejoined"] > 0

    assert any(map(rejoins, (5, 10, 19, 20, 21)))


@pytest.mark.seeds
@pytest.mark.parametrize("hosts", [3, 5])
def test_seeds_produce_second_foundings_and_rejoins(hosts):
    counts = [checked(seed, hosts) for seed in range(12)]
    assert any(each["foundings"] > 1 for each in counts)
    assert any(each["hosts_rejoined"] for each in counts)
