"""The scrub finishes however busy a host is, and small flushes do not prevent idle merges."""

import os
import time

import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.storage.maintenance import (
    CATCH_UP_SECONDS_MAX,
    IDLE_SECONDS,
    PAUSES_PER_LATE_STEP,
    PAUSES_PER_STEP,
    Maintenance,
)
from shardraft.storage.state.scrubbing import PASS_SECONDS_MAX, SECONDS_BETWEEN
from shardraft.storage.state.writing import SMALL_FLUSH_RECORDS_MAX
from tests.contracts.store_world import flush, state_at
from tests.storage.test_digests import started_store

STEP_SECONDS = 1 / 128


class Clock:
    def __init__(self, now=0):
        self.now = now

    def __call__(self):
        return self.now

    def work(self):
        self.now += STEP_SECONDS
        return True


@pytest.fixture
def clock():
    return Clock(time.monotonic())


@pytest.fixture
def store(disk_world, clock):
    """A store with one run."""
    store = started_store(disk_world)
    store._maintenance._clock = store.state.scrubbing._clock = clock
    flush_large(store)
    return store


def flush_large(store):
    changes = {b"%04d" % n: Stored(1, b"value %d." % n) for n in range(SMALL_FLUSH_RECORDS_MAX + 1)}
    flush(store, state_at(1, 1), changes)


def flush_small(store):
    flush(store, state_at(1, 1), {b"lock": Stored(1, b"")})


def keep_writing(store, clock, write):
    for _ in range(4):
        write(store)
        clock.now += IDLE_SECONDS * 0.9
        while not store.maintain():
            pass


@pytest.mark.parametrize("write", [flush_small, flush_large])
def test_a_host_in_use_completes_the_scrub_and_merges_unless_its_flushes_are_large(store, clock, write):
    assert "last_scrub_timestamp_seconds" not in store.gauges(store.disk_usage())
    keep_writing(store, clock, write)
    assert store.gauges(store.disk_usage())["last_scrub_timestamp_seconds"] > 0
    assert bool(store.state.runs_bytes()) == (write is flush_large)


def test_the_scrub_finds_damage_in_a_run_that_a_full_disk_leaves_unmerged(store, clock, disk_world):
    disk_world.fill_disk(store, is_full=True)
    with (store.directory / "state" / "data.mdb").open("r+b") as file:
        os.pwrite(file.fileno(), b"V", file.read().index(b"value 77."))
    with pytest.raises(StorageError, match="run of flushed keys is damaged"):
        keep_writing(store, clock, lambda store: None)
    assert store.state.scrubbing.completed_at is None


def test_a_pass_is_late_until_it_has_caught_up_and_the_next_starts_a_day_after_it(store, clock):
    store.state.purge()
    scrubbing, begun = store.state.scrubbing, clock.now
    assert scrubbing.step()
    assert not scrubbing.is_late()
    clock.now += PASS_SECONDS_MAX / 3
    assert scrubbing.is_late()
    assert scrubbing.step()
    assert not scrubbing.is_late()
    while scrubbing.step():
        pass
    clock.now = begun + SECONDS_BETWEEN
    assert scrubbing.step()


@pytest.mark.parametrize(("is_late", "pauses"), [(False, PAUSES_PER_STEP), (True, PAUSES_PER_LATE_STEP)])
def test_the_scrub_pauses_after_each_step_and_catches_up_within_a_limit(is_late, pauses):
    clock = Clock()
    maintenance = Maintenance(lambda: False, clock.work, lambda: is_late, clock)
    clock.now += maintenance.step()
    assert clock.now == IDLE_SECONDS
    assert maintenance.step() == pauses * STEP_SECONDS
    clock.now = 1000
    while not maintenance.step():
        pass
    assert clock.now - 1000 == pytest.approx(CATCH_UP_SECONDS_MAX / pauses, abs=2 * STEP_SECONDS)
