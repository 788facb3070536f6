"""``DiskStore`` satisfies the contract of the ``Store`` interface, at level 0 and at the highest feature level."""

from __future__ import annotations

import pytest

from shardraft.levels import FEATURE_LEVEL
from tests.contracts.store_replicas import StoreReplicasContract
from tests.contracts.store_snapshots import StoreSnapshotsContract
from tests.contracts.store_suite import StoreContract, StoreWorld
from tests.storage.conftest import DiskWorld


class TestDiskStore(StoreContract):
    @pytest.fixture
    def world(self, disk_world: StoreWorld) -> StoreWorld:
        return disk_world


class TestRaisedDiskStore(StoreSnapshotsContract, StoreReplicasContract):
    """Raising the feature level changes the on-disk format, but not the behavior of the ``Store`` interface."""

    @pytest.fixture
    def world(self, disk_world: DiskWorld) -> StoreWorld:
        disk_world.level = FEATURE_LEVEL
        return disk_world
