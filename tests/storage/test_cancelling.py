"""A store whose process is stopping abandons its snapshots, and flushes without pauses."""

import pytest

from shardraft.errors import SnapshotFailed
from shardraft.storage.pacing import Pace
from tests.storage.conftest import used_store


def test_a_running_snapshot_fails_at_its_next_step_and_leaves_no_file(disk_world, monkeypatch):
    store, pauses = used_store(disk_world), []
    monkeypatch.setattr(store._outgoing._pace, "yield_to_loop", lambda: pauses.append(store.cancel_background_work()))
    with pytest.raises(SnapshotFailed, match="the process is stopping"):
        store.spool_snapshot(1, 1)
    assert len(pauses) == 1
    assert not list(store.directory.rglob("outgoing-*"))


def test_a_shard_is_not_measured_for_a_cancelled_snapshot(disk_world, monkeypatch):
    store = used_store(disk_world)
    monkeypatch.setattr(store._outgoing, "_space_bytes", lambda: 0)
    store.cancel_background_work()
    with pytest.raises(SnapshotFailed, match="the process is stopping"):
        store.spool_snapshot(1, 1)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_flush_pauses_only_until_background_work_is_cancelled(disk_world, is_cancelled):
    store, pauses = used_store(disk_world), []
    pace = store.state._pace = Pace(iter([0, 100, 101, 102, 103]).__next__, pauses.append)
    if is_cancelled:
        store.cancel_background_work()
    for step in (pace.begin_flush, pace.begin_flush, pace.begin_transaction, pace.begin_transaction):
        step()
    assert bool(pauses) != is_cancelled
