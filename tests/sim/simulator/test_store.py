"""The simulated store satisfies the ``Store`` contract, like the real store."""

from __future__ import annotations

import pytest

from shardraft.host.ports import Store
from shardraft.sim.store import SimStore
from tests.contracts.store_suite import CHUNK_BYTES, CLUSTER, HOST, StoreContract, StoreWorld


class SimulatedStores:
    """Creates simulated stores for the contract tests.

    A crash loses only the data that is not on the simulated disk.
    """

    def make_store(self) -> Store:
        return SimStore(CLUSTER, HOST, chunk_bytes=CHUNK_BYTES)

    def reopen(self, store: Store) -> Store:
        store.close()
        return self.crash(store)

    def crash(self, store: Store) -> Store:
        assert isinstance(store, SimStore)
        store.crash()
        return store

    def fill_disk(self, store: Store, *, is_full: bool) -> None:
        assert isinstance(store, SimStore)
        store.snapshot_space_bytes = 0 if is_full else None


class TestSimStore(StoreContract):
    @pytest.fixture
    def world(self) -> StoreWorld:
        return SimulatedStores()
