"""The contract of the ``Store`` port: the feature level to which a data directory is raised."""

from __future__ import annotations

import pytest

from shardraft.host.ports import Store
from shardraft.levels import FEATURE_LEVEL, LEVEL_MIN
from shardraft.types import LEVEL_NOT_HELD
from tests.contracts.store_world import StoreFixtures, StoreWorld, started


class StoreLevelsContract(StoreFixtures):
    """The tests of ``StoreContract`` for feature levels."""

    def test_an_unused_store_has_the_lowest_level_and_is_not_held(self, world: StoreWorld) -> None:
        store = world.make_store()
        found = store.recover()
        assert (store.level, found.level, found.level_hold) == (LEVEL_MIN, LEVEL_MIN, LEVEL_NOT_HELD)

    def test_a_level_is_durable_at_once_and_never_falls(self, world: StoreWorld, store: Store) -> None:
        store.raise_level(FEATURE_LEVEL)
        assert store.level == FEATURE_LEVEL
        again = started(world.crash(store))
        again.raise_level(0)
        assert again.level == FEATURE_LEVEL
        assert world.reopen(again).recover().level == FEATURE_LEVEL

    def test_raising_leaves_all_else_as_it_is(self, world: StoreWorld, store: Store) -> None:
        before = store.recover()
        store.raise_level(FEATURE_LEVEL)
        after = world.crash(store).recover()
        assert (after.shard_map, after.shards) == (before.shard_map, before.shards)

    @pytest.mark.parametrize("hold", [0, FEATURE_LEVEL, LEVEL_NOT_HELD])
    def test_the_latest_level_hold_is_persisted(self, world: StoreWorld, store: Store, hold: int) -> None:
        store.hold_level(0)
        store.hold_level(hold)
        assert world.crash(store).recover().level_hold == hold
