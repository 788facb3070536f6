"""Behavior specific to the LMDB state: large flushes, which shards a host creates, and reads during writes."""

from __future__ import annotations

import threading
from random import Random

import attrs
import pytest

from shardraft.errors import StorageError
from shardraft.host.ports import shards_created_on
from shardraft.kv.commands import Stored
from shardraft.shards.shard_map import HostAddress, Shard, ShardMap
from shardraft.storage.store import DiskStore
from shardraft.types import Membership
from tests.contracts.store_world import SHARD_MAP, flush, scanned, state_at
from tests.storage.conftest import DiskWorld

MAP_OF_FOUR = attrs.evolve(
    SHARD_MAP,
    hosts=(*SHARD_MAP.hosts, HostAddress(4, "h4:1")),
    shards=(
        attrs.evolve(SHARD_MAP.shards[0], membership=Membership.of({1: 1, 2: 2, 3: 3})),
        Shard(2, SHARD_MAP.shards[1].key_range, Membership.of({1: 2, 2: 3, 3: 4})),
    ),
)


@pytest.fixture
def store(disk_world: DiskWorld) -> DiskStore:
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    return store


@pytest.mark.heavy
def test_a_large_flush_is_written_completely(store: DiskStore, disk_world: DiskWorld) -> None:
    random = Random(3)
    values = {b"a" + random.randbytes(12): Stored(number, b"%d" % number) for number in range(40_000)}
    flush(store, state_at(1, 0, 0), dict(values))
    gone = random.sample(sorted(values), 20_000)
    flush(store, state_at(1, 0, 0), dict.fromkeys(gone), number=2)
    for key in gone:
        del values[key]
    assert dict(scanned(disk_world.crash(store), 1)) == values


def test_a_voter_host_holds_the_shards_it_is_a_member_of_and_a_learner_all() -> None:
    assert [shard.shard for shard in shards_created_on(MAP_OF_FOUR, 1)] == [1]
    assert [shard.shard for shard in shards_created_on(MAP_OF_FOUR, 3)] == [1, 2]
    assert [shard.shard for shard in shards_created_on(MAP_OF_FOUR, 100)] == [1, 2]


def test_a_map_creates_the_shards_of_this_host_only(disk_world: DiskWorld) -> None:
    store = disk_world.make_store()
    store.save_shard_map(MAP_OF_FOUR)
    assert [shard.shard for shard in store.recover().shards] == [1]


def test_the_map_of_another_cluster_is_refused(store: DiskStore) -> None:
    foreign: ShardMap = attrs.evolve(SHARD_MAP, cluster_id=b"another cluster!")
    with pytest.raises(StorageError, match="give this host the endpoints of its own cluster"):
        store.save_shard_map(foreign)
    assert store.recover().shard_map == SHARD_MAP


def test_reads_are_consistent_while_another_thread_flushes(store: DiskStore) -> None:
    """Each scan sees exactly one complete flush, so all its revisions are equal."""
    flush(store, state_at(1, 0, 0), {b"%03d" % key: Stored(1, b"x") for key in range(500)})
    seen: set[int] = set()

    def write() -> None:
        for revision in range(2, 12):
            flush(store, state_at(1, 0, 0), {b"%03d" % key: Stored(revision, b"x") for key in range(500)})

    writer = threading.Thread(target=write)
    writer.start()
    while writer.is_alive():
        revisions = {stored.revision for _, stored in scanned(store, 1)}
        assert len(revisions) == 1
        seen |= revisions
    writer.join()
    assert seen <= set(range(1, 12))
    assert store.get(1, b"000") == Stored(11, b"x")


@pytest.mark.heavy
def test_a_snapshot_can_be_spooled_during_a_flush(store: DiskStore) -> None:
    flush(store, state_at(1, 5), {b"%05d" % key: Stored(1, b"old" * 30) for key in range(5000)})
    spooled: list[tuple[int, int, int]] = []
    copier = threading.Thread(target=lambda: spooled.append(store.spool_snapshot(1, 1)))
    copier.start()
    flush(store, state_at(1, 6), {b"%05d" % key: Stored(2, b"new" * 30) for key in range(5000)}, number=2)
    copier.join()
    index, term, chunks = spooled[0]
    for number in range(chunks):
        store.stage_chunk(1, number, store.read_chunk(1, number))
    assert store.install_snapshot(1, index, term) == state_at(1, index)
    assert {stored.revision for _, stored in scanned(store, 1)} == {index - 4}


def test_snapshot_files_of_a_crashed_process_are_removed_at_startup(store: DiskStore, disk_world: DiskWorld) -> None:
    store.spool_snapshot(1, 1)
    again = disk_world.crash(store)
    assert len(list((store.directory / "copies").iterdir())) == 1
    assert list((again.directory / "copies").iterdir()) == []


def test_a_dropped_snapshot_leaves_no_file(store: DiskStore) -> None:
    store.spool_snapshot(1, 1)
    store.drop_snapshot(1)
    store.drop_snapshot(1)
    assert list((store.directory / "copies").iterdir()) == []
    with pytest.raises(StorageError, match="holds no snapshot 1"):
        store.read_chunk(1, 0)
