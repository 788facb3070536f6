"""The contract of the ``Store`` port: keys that expire, from feature level 1 on."""

from __future__ import annotations

import attrs
import pytest

from shardraft.host.ports import Store
from shardraft.host.turn import StateBatch
from shardraft.kv.commands import Expiring, Expiry, Stored
from tests.contracts.store_world import (
    SHARD_MAP,
    StoreStories,
    StoreWorld,
    image_of,
    scanned,
    send_snapshot,
    started,
    state_at,
)

EARLY, LATE = 2**40, 2**40 + 256


class StoreExpiriesContract(StoreStories):
    """A part of ``StoreContract``."""

    @pytest.fixture
    def raised(self, store: Store) -> Store:
        """Shard 1 has keys of which two expire, and rows for them; another row is of what one of them was before."""
        store.raise_level(1)
        changes = {b"a": Expiring(1, b"x", LATE), b"b": Expiring(2, b"", EARLY), b"c": Stored(3, b"stays")}
        rows = {(LATE, b"a"): True, (EARLY, b"b"): True, (EARLY, b"a"): True}
        self.flush_rows(store, 1, dict(changes), rows)
        self.flush_rows(store, 1, {}, {}, shard=2)
        return store

    def flush_rows(
        self, store: Store, number: int, changes: dict[bytes, Stored | None], rows: dict[Expiry, bool], shard: int = 1
    ) -> None:
        image = image_of(state_at(shard, 0, 0), changes)
        store.commit_state(StateBatch(number, (attrs.evolve(image, expiries=rows),)))

    def test_a_key_says_when_it_ends(self, world: StoreWorld, raised: Store) -> None:
        again = started(world.crash(raised))
        assert again.get(1, b"a") == Expiring(1, b"x", LATE)
        assert scanned(again, 1, b"b") == [(b"b", Expiring(2, b"", EARLY)), (b"c", Stored(3, b"stays"))]

    def test_what_is_due_comes_in_the_order_of_time(self, world: StoreWorld, raised: Store) -> None:
        again = started(world.crash(raised))
        assert again.due(1, EARLY - 1, 10) == []
        assert again.due(1, LATE - 1, 10) == [(EARLY, b"a"), (EARLY, b"b")]
        assert again.due(1, LATE, 10) == [(EARLY, b"a"), (EARLY, b"b"), (LATE, b"a")]
        assert again.due(1, LATE, 1) == [(EARLY, b"a")]
        assert again.due(2, LATE, 10) == []

    def test_rows_go_with_the_flush_that_says_so(self, raised: Store) -> None:
        self.flush_rows(raised, 2, {b"b": None}, {(EARLY, b"b"): False, (EARLY, b"never"): False, (1, b"c"): True})
        assert raised.due(1, LATE, 10) == [(1, b"c"), (EARLY, b"a"), (LATE, b"a")]

    def test_a_copy_has_the_same_rows(self, world: StoreWorld, raised: Store) -> None:
        target = world.make_store()
        target.save_shard_map(SHARD_MAP)
        started(target).raise_level(1)
        self.flush_rows(target, 1, {b"old": Expiring(1, b"", 7)}, {(7, b"old"): True})
        target.install_snapshot(1, *send_snapshot(raised, 1, target, level=1))
        again = started(world.crash(target))
        assert again.due(1, LATE, 10) == [(EARLY, b"a"), (EARLY, b"b"), (LATE, b"a")]
        assert scanned(again, 1) == scanned(raised, 1)

    def test_a_new_replica_finds_no_rows_of_the_removed_one(self, raised: Store) -> None:
        raised.remove_replica(1, 1)
        raised.remove_log(1)
        raised.create_replica(2, state_at(1, 0, 0))
        assert raised.due(1, LATE, 10) == []
