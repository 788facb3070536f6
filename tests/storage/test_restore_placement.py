"""A restore keeps each shard's voters on different machines, whatever the labels in the backup say."""

import attrs
import pytest

from shardraft.shards.labels import HostLabel
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.restore_placement import crowded_shards, locations_of, spread


def map_on(machines, labels):
    ids = sorted(first + step for first in range(1, machines + 1) for step in (0, 1000))
    hosts = tuple(HostAddress(host, f"m{host % 1000}:{7400 + host // 1000}") for host in ids)
    stored = tuple(HostLabel(host, 1, labels.get(host, "zone")) for host in ids)
    return attrs.evolve(ShardMap.bootstrap(b"id", hosts, 4, voters_max=3), labels=stored)


@pytest.mark.parametrize("labels", [{}, {1001: "former"}, {1001: ""}, {3: "other", 1003: "other"}])
def test_each_machine_gets_one_voter(labels):
    old = map_on(3, labels)
    placement = spread(((1, 1001, 2),) * 4, locations_of(old.hosts, old))
    assert [sorted(host % 1000 for host in voters) for voters in placement] == [[1, 2, 3]] * 4


@pytest.mark.parametrize(("machines", "crowded"), [(1, []), (2, [1, 2, 3, 4]), (3, [])])
def test_a_majority_on_one_of_several_machines_is_found(machines, crowded):
    assert crowded_shards(map_on(machines, {})) == crowded
