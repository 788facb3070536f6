"""Filling a new replica does not make the host read its whole key index."""

import attrs
import pytest

from shardraft.host.ports import empty_state
from shardraft.kv.commands import Stored
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split
from tests.contracts.store_world import CLUSTER, SHARD_MAP, flush, send_snapshot, started

HASHED_MAP = ShardMap.bootstrap(CLUSTER, SHARD_MAP.hosts, 1, Partitioning.HASH, 16)
STATE = attrs.evolve(empty_state(HASHED_MAP, 1), last_applied=4, last_applied_term=1)
ITEMS = {b"\0\1low": Stored(1, b""), b"\0\x09high": Stored(2, b"")}


def hashed_store(world):
    store = started(world.make_store())
    store.save_shard_map(HASHED_MAP)
    return store


def listed(store, shards):
    found = store.read_index(shards, [KeyRange()] * len(shards), KeyRange(), False, False, 10, 1 << 20)
    return set(found.keys)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_split_needs_no_sweep_of_the_key_index(disk_world, restarts):
    store = hashed_store(disk_world)
    flush(store, STATE, ITEMS)
    split_map = HASHED_MAP.with_splits((Split(2, 1, 2, b"\0\x08"),))
    store.save_shard_map(split_map)
    store.create_replica(1, empty_state(split_map, 2))
    parent = attrs.evolve(STATE, last_applied=5, key_range=KeyRange(b"", b"\0\x08"), epoch=2)
    store.split_shard(parent, attrs.evolve(parent, shard=2, key_range=KeyRange(b"\0\x08", b"")))
    store = disk_world.crash(store) if restarts else store
    assert not store.state.sweep_index()
    assert listed(store, [1, 2]) == set(ITEMS)


def test_only_a_snapshot_that_replaces_rows_needs_a_sweep_of_the_key_index(disk_world):
    source, target = hashed_store(disk_world), hashed_store(disk_world)
    flush(source, STATE, ITEMS)
    for needs_sweep in False, True:
        target.install_snapshot(1, *send_snapshot(source, 1, target))
        source.drop_snapshot(7)
        assert target.state.sweep_index() is needs_sweep
        while target.sweep():
            pass
        assert listed(target, [1]) == set(ITEMS)
