"""Lookups read only their own pages of the state file, while bulk reads keep the kernel's readahead."""

import re
from pathlib import Path

import pytest

from shardraft.kv.commands import Stored
from shardraft.storage.readahead import LARGE_ROW_PAGES_MIN, Readahead
from shardraft.storage.state import digests, reading, runs
from tests.contracts.store_world import flush, state_at
from tests.storage.test_digests import started_store, write_all
from tests.storage.test_hidden_keys import PAGE_BYTES


def has_readahead(store):
    path = re.escape(str(store.directory.resolve() / "state" / "data.mdb"))
    flags = re.search(rf"{path}\n.*?VmFlags:([^\n]*)", Path("/proc/self/smaps").read_text(), re.S)[1]
    return "rr" not in flags.split()


def record_readahead(monkeypatch, store, module, name):
    """Return a set that receives the kernel's setting at each call of a function."""
    found, function = set(), getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: found.add(has_readahead(store)) or function(*arguments))
    return found


@pytest.mark.parametrize("work", [lambda store: store.spool_snapshot(1, 1, 1), lambda store: store.state.scrub()])
def test_readahead_is_on_only_during_a_snapshot_or_a_scrub(disk_world, monkeypatch, work):
    store = started_store(disk_world)
    write_all(store, 1)
    assert not has_readahead(store)
    found = record_readahead(monkeypatch, store, digests, "digest_rows")
    work(store)
    assert found == {True}
    assert not has_readahead(store)


@pytest.mark.parametrize("step", ["add_to_sum", "merge_leaves"])
def test_runs_are_verified_and_merged_with_readahead(disk_world, monkeypatch, step):
    monkeypatch.setattr("shardraft.storage.state.writing.SMALL_FLUSH_RECORDS_MAX", 1)
    store = started_store(disk_world)
    write_all(store, 1)
    found = record_readahead(monkeypatch, store, runs, step)
    store.state.purge()
    assert found == {True}


def test_a_get_during_a_bulk_read_has_no_readahead(disk_world, monkeypatch):
    store = started_store(disk_world)
    write_all(store, 1)
    found = record_readahead(monkeypatch, store, reading, "look_up_keys")
    with store.state.readahead.bulk_read():
        assert store.get(1, b"001")
        assert has_readahead(store)
    assert found == {False}


def test_a_state_of_large_values_keeps_readahead(disk_world):
    store = started_store(disk_world)
    flush(store, state_at(1, 1), {b"a": Stored(1, bytes(LARGE_ROW_PAGES_MIN * PAGE_BYTES))})
    assert has_readahead(store)
    store = disk_world.reopen(store)
    assert has_readahead(store)
    write_all(store, 2)
    assert not has_readahead(store)


def test_a_lookup_that_outlasts_a_bulk_read_leaves_readahead_off():
    settings = []
    readahead = Readahead(settings.append)
    with readahead.bulk_read():
        readahead.suspend()
        readahead.resume()
        assert settings == [False, True, False, True]
        readahead.suspend()
    readahead.resume()
    assert settings[-1] is False
