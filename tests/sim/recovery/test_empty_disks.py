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
@pytest.mark.parametrize("kept", ["former", "new"])
def test_an_emptied_only_founder_stops_and_either_cluster_can_be_kept(kept):
    """Any new message changes what a seed does, so the test searches for one."""

    def keeps(seed):
        lines = []
        counts = checked(seed, listener=lines.append)
        return counts["founders_stopped"] == 1 and any(f"keep the {kept} cluster" in line for line in lines)

    assert any(map(keeps, range(60)))


@pytest.mark.seeds
@pytest.mark.parametrize("hosts", [3, 5])
def test_seeds_produce_second_foundings_and_rejoins(hosts):
    counts = [checked(seed, hosts) for seed in range(12)]
    assert any(each["foundings"] > 1 for each in counts)
    assert any(each["hosts_rejoined"] for each in counts)
