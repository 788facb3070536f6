"""A flush verifies the rows next to its new keys. That must stay cheap where the values are large."""

from __future__ import annotations

import pytest

from shardraft.kv.commands import Stored
from shardraft.storage.state.lookups import TreeCursor
from shardraft.storage.state.merging import READ_BACK_COST_MAX
from tests.contracts.store_world import SHARD_MAP, flush, state_at

pytestmark = pytest.mark.replaces_code
VALUE = Stored(1, bytes(1 << 20))


@pytest.fixture
def store(disk_world):
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    flush(store, state_at(1, 1), {b"a": VALUE, b"c": VALUE})
    return store


@pytest.fixture
def loaded(store, monkeypatch):
    """The keys of the rows that are read for verification from now on."""
    keys, load = [], TreeCursor._load

    def recording_load(cursor, is_found):
        keys.append(load(cursor, is_found))
        return keys[-1]

    monkeypatch.setattr(TreeCursor, "_load", recording_load)
    return keys


def test_a_bulk_load_of_large_values_is_not_read_back(store, loaded):
    flush(store, state_at(1, 2), {b"b%02d" % n: VALUE for n in range(READ_BACK_COST_MAX // len(VALUE.value))})
    assert not store.state.run_sizes, "so few keys are written directly to the main tree"
    assert not loaded


def test_deletions_of_absent_keys_between_the_same_rows_verify_those_once(store, loaded):
    flush(store, state_at(1, 2), {b"b%02d" % n: None for n in range(100)})
    assert len(loaded) == 2
