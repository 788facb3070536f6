"""Key namespaces: allocation, sharing, and sweeps that never touch another shard's keys."""

from __future__ import annotations

from unittest.mock import Mock

import attrs
import pytest

from shardraft.host.turn import StateBatch
from shardraft.kv.commands import Stored
from shardraft.kv.state_machine import MachineState
from shardraft.shards.keyspace import KeyRange
from shardraft.storage.layout import SHARD_KEY, shard_key
from shardraft.storage.state import sweeping
from shardraft.storage.state.namespaces import AFTER_ALL_KEYS, FIRST_NAMESPACE, KeyNamespace, gaps
from shardraft.storage.store import DiskStore
from shardraft.wire.stored import encode_machine_state
from tests.contracts.store_world import LOWER, SHARD_MAP, UPPER, flush, image_of, scanned, send_snapshot, state_at
from tests.storage.conftest import DiskWorld

KEYS = {b"%03d" % number: Stored(1, b"value %d" % number) for number in range(50)}


@pytest.fixture
def store(disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch) -> DiskStore:
    """A migrated store, whose namespaces equal the shard ids. Shard 1 has ``KEYS``, and shard 2 one key.

    A sweep deletes at most seven rows.
    """
    monkeypatch.setattr(sweeping, "SWEPT_ROWS_MAX", 7)
    store = disk_world.make_store()
    with monkeypatch.context() as level_0:
        level_0.setattr(store.state, "_new_namespace", Mock(side_effect=[1, 2]))
        store.save_shard_map(SHARD_MAP)
    store.recover()
    flush(store, state_at(1, 0, 0), dict(KEYS))
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")}, number=2)
    return store


def namespaces_with_rows(store: DiskStore) -> set[int]:
    with store._state.reading(b"keys") as transaction:
        return {SHARD_KEY.unpack_from(key)[0] for key, _ in transaction.cursor()}


def run_idle_work(store: DiskStore) -> int:
    """Run the store's idle work to completion, and return the number of steps."""
    pieces = 0
    while store.merge_when_idle():
        pieces += 1
    return pieces


def test_the_keys_of_a_migrated_directory_stay_where_they_were(store: DiskStore, disk_world: DiskWorld) -> None:
    flush(store, state_at(1, 0, 0), {b"new": None, b"001": Stored(2, b"later")}, number=3)
    run_idle_work(store)
    again = disk_world.crash(store)
    again.recover()
    assert dict(scanned(again, 1)) == KEYS | {b"001": Stored(2, b"later")}
    assert namespaces_with_rows(again) == {1, 2}


@pytest.mark.parametrize("crashes", [True, False])
def test_the_rows_of_a_removed_replica_are_swept_while_idle(
    store: DiskStore, disk_world: DiskWorld, crashes: bool
) -> None:
    store.remove_replica(1, 1)
    store.remove_log(1)
    if crashes:
        store = disk_world.crash(store)
        store.recover()
    store.create_replica(2, MachineState(1, LOWER, 1))
    assert namespaces_with_rows(store) == {1, 2}
    flush(store, state_at(1, 0, 0), {b"001": Stored(1, b"of the new one")}, number=3)
    assert scanned(store, 1) == [(b"001", Stored(1, b"of the new one"))]
    assert run_idle_work(store) >= len(KEYS) // 7
    assert namespaces_with_rows(store) == {2, store.state.namespaces[1].number}
    assert scanned(store, 1) == [(b"001", Stored(1, b"of the new one"))]
    assert store.get(2, b"z") == Stored(1, b"of another shard")


def test_a_busy_host_sweeps_with_its_flushes(store: DiskStore) -> None:
    store.remove_replica(1, 1)
    for number in range(3, 14):
        flush(store, state_at(2, 0, 0), {b"y": Stored(number, b"")}, number=number)
    assert namespaces_with_rows(store) == {2}


def test_a_namespace_is_never_reused(store: DiskStore, disk_world: DiskWorld) -> None:
    found = []
    for replica in range(1, 4):
        store.remove_replica(1, replica)
        store.remove_log(1)
        store = disk_world.crash(store)
        store.recover()
        store.create_replica(replica + 1, MachineState(1, LOWER, 1))
        found.append(store._state.namespaces[1].number)
    assert FIRST_NAMESPACE <= found[0] < found[1] < found[2]


def test_an_installed_snapshot_gets_a_new_namespace(store: DiskStore) -> None:
    index, term = send_snapshot(store, 1, store)
    store.install_snapshot(1, index, term)
    assert dict(scanned(store, 1)) == KEYS
    run_idle_work(store)
    assert namespaces_with_rows(store) == {2, store.state.namespaces[1].number}
    assert dict(scanned(store, 1)) == KEYS


def test_expiry_rows_are_swept_with_their_namespace(store: DiskStore) -> None:
    for shard, key in ((1, b"a"), (2, b"z")):
        image = image_of(state_at(shard, 0, 0), {})
        rows = {(number, key): True for number in range(20)}
        store.commit_state(StateBatch(2 + shard, (attrs.evolve(image, expiries=rows),)))
    store.remove_replica(1, 1)
    run_idle_work(store)
    with store._state.reading(b"expiries") as transaction:
        assert len(list(transaction.cursor())) == 20
    assert store.due(2, 5, 3) == [(0, b"z"), (1, b"z"), (2, b"z")]


def share_namespace(store: DiskStore) -> None:
    """Narrow shard 1 to the keys below 020, and give the keys from 030 on to a new shard 3 in the same namespace."""
    with store._state.writing() as transaction:
        for state in (MachineState(1, KeyRange(b"", b"020"), 1), MachineState(3, KeyRange(b"030", b"m"), 1)):
            transaction.put(shard_key(state.shard), encode_machine_state(state, 1), db=store._state._machines)
    store._state.namespaces.clear()


def test_each_shard_in_a_shared_namespace_sees_only_its_range(store: DiskStore, disk_world: DiskWorld) -> None:
    share_namespace(store)
    assert [key for key, _ in scanned(store, 1)] == sorted(KEYS)[:20]
    assert [key for key, _ in scanned(store, 3)] == sorted(KEYS)[30:]
    target = disk_world.make_store()
    target.save_shard_map(SHARD_MAP)
    target.recover()
    send_snapshot(store, 1, target)
    assert target.install_snapshot(1, 0, 0).key_range == KeyRange(b"", b"020")
    assert [key for key, _ in scanned(target, 1)] == sorted(KEYS)[:20]


def test_removing_a_shard_from_a_shared_namespace_preserves_the_keys_of_the_other(store: DiskStore) -> None:
    share_namespace(store)
    store.remove_replica(1, 1)
    run_idle_work(store)
    with store._state.reading(b"keys") as transaction:
        rows = [key for key, _ in transaction.cursor()]
    assert rows == [*(shard_key(1) + key for key in sorted(KEYS)[30:]), shard_key(2) + b"z"]


def test_gaps_are_the_key_ranges_that_no_namespace_covers() -> None:
    one, two, all_of_three = KeyNamespace.of(1, LOWER), KeyNamespace.of(1, UPPER), KeyNamespace.of(3, KeyRange())
    assert list(gaps([])) == [(b"", AFTER_ALL_KEYS)]
    assert list(gaps([all_of_three, two, one])) == [
        (b"", shard_key(1)),
        (shard_key(2), shard_key(3)),
        (shard_key(4), AFTER_ALL_KEYS),
    ]
    assert list(gaps([two])) == [(b"", shard_key(1) + b"m"), (shard_key(2), AFTER_ALL_KEYS)]
    assert list(gaps([KeyNamespace.of(0xFFFF_FFFF, KeyRange())])) == [(b"", b"\xff" * 4)]
