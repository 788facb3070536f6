"""A write verifies the rows next to its new keys. That must stay cheap where the values are large."""

from __future__ import annotations

import pytest

from shardraft.kv.commands import Stored
from shardraft.storage.state import lookups
from shardraft.storage.state.lookups import NEIGHBOR_BYTES_MAX, NEIGHBOR_EXCESS_BYTES
from tests.contracts.store_world import SHARD_MAP, flush, state_at

pytestmark = pytest.mark.replaces_code
LARGE, SMALL = Stored(1, bytes(NEIGHBOR_BYTES_MAX // 8)), Stored(1, b"")


@pytest.fixture
def verified_by(disk_world, monkeypatch):
    """Returns a function that flushes ``old`` and then ``new``, and returns the old keys that the latter verifies."""

    def flush_both(old, new):
        store, keys, check_record = disk_world.make_store(), [], lookups.check_record
        store.save_shard_map(SHARD_MAP)
        flush(store, state_at(1, 1), old)
        with monkeypatch.context() as patch:
            patch.setattr(lookups, "CHECKED_BYTES_MAX", 1 << 30)
            patch.setattr(lookups, "check_record", lambda key, record: keys.append(key) or check_record(key, record))
            flush(store, state_at(1, 2), new)
        assert not store.state.run_sizes, "so few keys are written directly to the main tree"
        assert all(store.get(1, key) == stored for key, stored in new.items())
        return [key for key in keys if key in old]

    return flush_both


def table(suffix, stored, count):
    return {b"%03d%s" % (number, suffix): stored for number in range(count)}


@pytest.mark.parametrize("new", [SMALL, None], ids=["puts", "deletions"])
def test_small_keys_among_large_values_read_a_bounded_amount(verified_by, new):
    assert 8 <= len(verified_by(table(b"", LARGE, 20), table(b"+", new, 20))) <= 9


@pytest.mark.parametrize("new", [SMALL, None], ids=["puts", "deletions"])
def test_keys_between_the_same_rows_verify_those_once(verified_by, new):
    assert sorted(verified_by({b".": LARGE, b"a": LARGE}, table(b"", new, 100))) == [b".", b"a"]


@pytest.mark.parametrize("value_bytes", [0, 20_000])
def test_all_neighbors_are_verified_unless_they_are_much_larger(verified_by, monkeypatch, value_bytes):
    monkeypatch.setattr(lookups, "NEIGHBOR_BYTES_MAX", 0)
    old = table(b"", Stored(1, bytes(value_bytes + NEIGHBOR_EXCESS_BYTES)), 20)
    assert len(verified_by(old, table(b"+", Stored(1, bytes(value_bytes)), 19))) == 2 * 19
