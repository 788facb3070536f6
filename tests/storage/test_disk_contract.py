"""The store on files keeps the contract of the ``Store`` port, whatever its feature level is."""

from __future__ import annotations

import pytest

from shardraft.types import FEATURE_LEVEL
from tests.contracts.store_replicas import StoreReplicasContract
from tests.contracts.store_snapshots import StoreSnapshotsContract
from tests.contracts.store_suite import StoreContract, StoreWorld
from tests.storage.conftest import DiskWorld


class TestDiskStore(StoreContract):
    @pytest.fixture
    def world(self, disk_world: StoreWorld) -> StoreWorld:
        return disk_world


class TestRaisedDiskStore(StoreSnapshotsContract, StoreReplicasContract):
    """What a feature level changes on the disk, nobody sees through the port."""

    @pytest.fixture
    def world(self, disk_world: DiskWorld) -> StoreWorld:
        disk_world.level = FEATURE_LEVEL
        return disk_world
