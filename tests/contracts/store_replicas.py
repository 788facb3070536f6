"""The contract of the ``Store`` port: creating and removing replicas on a running host."""

from __future__ import annotations

import pytest

from shardraft.errors import SnapshotRefused
from shardraft.host.ports import RecoveredShard, Store, Tombstone
from shardraft.kv.commands import Stored
from shardraft.kv.state_machine import MachineState
from shardraft.raft.ready import HardState, LogSummary, LogWrite
from shardraft.types import NOT_CAUGHT_UP
from tests.contracts.store_world import (
    LOWER,
    SHARD_MAP,
    UPPER,
    StoreFixtures,
    StoreWorld,
    append,
    encoded,
    entries,
    flush,
    read,
    recovered,
    scanned,
    send_snapshot,
    started,
    state_at,
)

THIRD = MachineState(3, LOWER, 4)
"""A shard that the map does not have."""
KEYS = {1: b"k", 2: b"p"}


class StoreReplicasContract(StoreFixtures):
    """The tests of ``StoreContract`` for creating and removing replicas."""

    @pytest.fixture
    def used(self, store: Store) -> Store:
        """A store in which both shards have entries, a vote and a key."""
        for shard in (1, 2):
            append(store, LogWrite(shard, 0, entries=entries(shard, 1, 3), hard_state=HardState(7, 2, 3)))
            flush(store, state_at(shard, 3), {KEYS[shard]: Stored(shard, b"v")}, number=shard)
        return store

    def remove(self, store: Store, shard: int = 1, replica: int = 1) -> None:
        store.remove_replica(shard, replica)
        store.remove_log(shard)

    def test_a_replica_has_a_mark_from_its_creation_to_its_removal(self, world, store):
        store.create_replica(9, THIRD)
        store = world.crash(store)
        assert dict(store.recover().catch_up_indexes) == dict.fromkeys((1, 2, 3), NOT_CAUGHT_UP)
        store.save_catch_up_indexes([(1, 5), (2, 7)])
        self.remove(store)
        assert world.crash(store).recover().catch_up_indexes == ((2, 7), (3, NOT_CAUGHT_UP))

    def test_a_new_replica_is_empty_and_its_id_is_persisted(self, world: StoreWorld, store: Store) -> None:
        store.create_replica(9, THIRD)
        again = started(world.crash(store))
        assert recovered(again, 3) == RecoveredShard(3, HardState(), LogSummary(), THIRD, 9)
        append(again, LogWrite(3, 0, entries=entries(3, 1, 2), hard_state=HardState(1, 0, 0)))
        assert recovered(world.crash(again), 3) == RecoveredShard(
            3, HardState(1, 0, 0), LogSummary(1, 0, (1, 1), recovered(again, 3).log.sizes), THIRD, 9
        )

    def test_a_removed_replica_leaves_only_a_tombstone(self, world: StoreWorld, used: Store) -> None:
        self.remove(used)
        found = started(world.crash(used)).recover()
        assert [shard.shard for shard in found.shards] == [2]
        assert found.tombstones == (Tombstone(1, 1),)

    def test_a_map_brings_back_a_shard_that_a_learner_discarded(self, world: StoreWorld, used: Store) -> None:
        """A learner's tombstone has no replica id. If it stayed, the next start would delete the shard's new log."""
        self.remove(used, replica=0)
        used.save_shard_map(SHARD_MAP)
        found = started(world.crash(used)).recover()
        assert (found.shards[0].shard, found.shards[0].state.last_applied) == (1, 0)
        assert found.tombstones == ()

    def test_removing_a_replica_leaves_other_shards_unchanged(self, world: StoreWorld, used: Store) -> None:
        before = recovered(used, 2)
        self.remove(used)
        again = started(world.crash(used))
        assert recovered(again, 2) == before
        assert read(again, 2, 1, 4) == encoded(entries(2, 1, 3))
        assert again.get(2, b"p") == Stored(2, b"v")

    def test_a_crash_between_the_halves_of_a_removal_is_repaired_at_start(self, world: StoreWorld, used: Store) -> None:
        """One transaction writes the tombstone and removes the state. Recovery then removes the remaining log."""
        used.remove_replica(1, 1)
        again = started(world.crash(used))
        assert [shard.shard for shard in again.recover().shards] == [2]
        again.create_replica(5, MachineState(1, LOWER, 1))
        found = recovered(world.crash(again), 1)
        assert (found.log, found.hard_state, found.replica) == (LogSummary(), HardState(), 5)

    def test_a_new_replica_finds_nothing_of_the_removed_one(self, world: StoreWorld, used: Store) -> None:
        self.remove(used)
        used.create_replica(4, MachineState(1, LOWER, 1))
        assert used.get(1, b"k") is None
        again = started(world.crash(used))
        assert again.get(1, b"k") is None
        assert recovered(again, 1) == RecoveredShard(1, HardState(), LogSummary(), MachineState(1, LOWER, 1), 4)
        assert again.recover().tombstones == ()

    def test_removing_a_replica_also_removes_its_keys_in_unmerged_runs(self, used: Store) -> None:
        flush(used, state_at(1, 3), {b"%05d" % n: Stored(n + 1, b"v") for n in range(10_000)}, number=3)
        self.remove(used)
        used.create_replica(4, MachineState(1, LOWER, 1))
        assert scanned(used, 1) == []

    def test_saving_the_map_does_not_recreate_a_removed_replica(self, world: StoreWorld, used: Store) -> None:
        self.remove(used)
        used.save_shard_map(SHARD_MAP)
        found = started(world.crash(used)).recover()
        assert [shard.shard for shard in found.shards] == [2]
        assert found.tombstones == (Tombstone(1, 1),)

    def test_saving_the_map_does_not_change_an_existing_replica(self, world: StoreWorld, store: Store) -> None:
        self.remove(store)
        store.create_replica(4, MachineState(1, LOWER, 1))
        store.save_shard_map(SHARD_MAP)
        assert recovered(world.crash(store), 1).replica == 4

    def test_a_replica_id_is_never_reused(self, store: Store) -> None:
        self.remove(store)
        with pytest.raises(AssertionError):
            store.create_replica(1, MachineState(1, LOWER, 1))

    def test_a_host_holds_one_replica_of_a_shard(self, store: Store) -> None:
        with pytest.raises(AssertionError):
            store.create_replica(4, MachineState(1, LOWER, 1))

    def test_a_removal_drops_the_staged_snapshot(self, world: StoreWorld, used: Store) -> None:
        source = started(world.make_store())
        source.save_shard_map(SHARD_MAP)
        started(source)
        append(source, LogWrite(2, 0, entries=entries(2, 1, 3)))
        flush(source, state_at(2, 3), {b"z": Stored(1, b"z")})
        index, term = send_snapshot(source, 2, used)
        self.remove(used, 2)
        used.create_replica(4, MachineState(2, UPPER, 1))
        with pytest.raises(SnapshotRefused):
            used.install_snapshot(2, index, term)

    def test_installing_a_snapshot_preserves_the_replica_id(self, world: StoreWorld, used: Store) -> None:
        target = started(world.make_store())
        target.create_replica(8, MachineState(1, LOWER, 1))
        target.install_snapshot(1, *send_snapshot(used, 1, target))
        target.reset_log(1, 3, 1)
        assert recovered(world.crash(target), 1).replica == 8
