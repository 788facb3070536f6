"""Work on the disk threads: a snapshot failure does not stop the process, reads can request a merge,
and stopping cancels background work.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import attrs
import pytest
import trio

from shardraft.host.events import MergeAdvanced, StateFlushed
from shardraft.host.host import Host
from shardraft.host.snapshots.transfer import SnapshotTarget
from shardraft.host.turn import HostLogEvent, InstallSnapshot, SnapshotImpossible, SpoolSnapshot, StageChunk
from shardraft.kv.dead_rows import DEAD_ROWS_MIN
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.learner.messages import Attach, ChildHello
from shardraft.server.loop.driver import MERGE_SLICE_US, MERGE_TIME_RATIO, STOP_MERGE_US_MAX, Driver
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import Network
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import open_voter_store
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.commits import nothing
from shardraft.types import Endpoint
from shardraft.wire.client import CapnpBatchCodec
from tests.learner.logs import ListLog, entries

pytestmark = pytest.mark.trio


def start_driver(tmp_path: Path):
    address = Endpoint.of("127.0.0.1:1")
    options = ServerOptions(data_dir=tmp_path / "h1", host=1, listen=address, peers=((1, address),), shards=1)
    store, recovered = open_voter_store(options)
    limits = options.config.limits
    host = Host(
        recovered=recovered,
        store=store,
        codec=CapnpBatchCodec(),
        config=options.config,
        random=Random(1),
        now_us=now_us(),
    )
    failures: list[BaseException] = []
    log_events: list[HostLogEvent] = []
    inbox = Inbox(limits.inbox_events_max)
    driver = Driver(host, store, Network(), inbox, limits, log_events.extend, failures.append, lambda places: None)
    return driver, host, store, failures, log_events


async def test_a_snapshot_without_disk_space_or_a_rejected_chunk_is_not_fatal(tmp_path: Path) -> None:
    driver, host, store, failures, log_events = start_driver(tmp_path)
    store._limits = store._limits.replace(disk_free_bytes_min=1 << 60)
    done: list[bool] = []

    def job() -> Callable[[], None]:
        return lambda: done.append(True)

    driver._submit(StageChunk(1, 0, b"of another program"))
    driver._state.submit(job)
    host.snapshots._outbound.want(SnapshotTarget(1, connection=9), now_us())
    await driver.run(
        until=lambda: bool(failures or (done and any(isinstance(n, SnapshotImpossible) for n in log_events)))
    )
    assert failures == []
    assert await driver.close()
    store.close()


async def test_the_state_thread_serves_each_request_for_a_merge(tmp_path: Path) -> None:
    driver, _, store, failures, _ = start_driver(tmp_path)
    requests = []

    def request_when_idle() -> bool:
        if not (driver._is_sweeping or store.state.is_merge_requested):
            store.state.merge_demand.add(DEAD_ROWS_MIN)
            requests.append(store.state.is_merge_requested)
        return bool(failures) or len(requests) == 3

    await driver.run(until=request_when_idle)
    assert requests == [True] * 3
    assert await driver.close()
    store.close()


@pytest.mark.replaces_code
@pytest.mark.parametrize(("frame_us", "expected"), [(0, 10), (TIME_SLICE_US // 4, 5), (TIME_SLICE_US, 2)])
async def test_a_turn_sends_a_backlog_in_steps_until_its_time_slice_is_over(tmp_path, monkeypatch, frame_us, expected):
    driver, host, store, _, _ = start_driver(tmp_path)
    feed, frames, began_us = host.tree.feed, [], now_us()
    monkeypatch.setattr("shardraft.server.loop.turns.now_us", lambda: began_us + frame_us * len(frames))
    driver._network.connections[9] = SimpleNamespace(send=lambda frame: frames.append(frame) or True)
    feed.step_entries_max = 1
    feed.add_shard(2, ListLog(entries(1, 10)), 10, {}.get)
    feed.handle_hello(9, ChildHello(50, "fifty:1", ()))
    feed.attach(9, Attach(2, 0, 0, 0, 1))
    driver._turns.begin([])
    assert len(frames) == expected
    assert await driver.close()
    store.close()


@pytest.fixture
async def state_jobs(tmp_path, monkeypatch):
    """A driver whose state jobs wait in a list, and a function that runs them and returns the reported events."""
    driver, _, store, _, _ = start_driver(tmp_path)
    jobs, reported = [], []
    monkeypatch.setattr("shardraft.server.loop.driver.now_us", lambda: 0)
    monkeypatch.setattr(driver._state, "submit", jobs.append)
    monkeypatch.setattr(type(driver._state), "has_queued_jobs", property(lambda _: bool(jobs)))
    monkeypatch.setattr(driver, "_state_written", reported.append)

    def run():
        while jobs:
            jobs.pop(0)()()
        return [(type(event), *attrs.astuple(event)[1:]) for event in reported]

    yield driver, run
    assert await driver.close()
    store.close()


def merge_steps(monkeypatch, step_us):
    for step, remaining_percent in enumerate([100, 80, 60, 40, 20]):
        monkeypatch.setattr("shardraft.server.loop.driver.now_us", lambda step=step: step * step_us)
        yield remaining_percent


@pytest.mark.parametrize(("step_us", "expected"), [(MERGE_SLICE_US // 10, [0]), (MERGE_SLICE_US // 2, [60, 20, 0])])
async def test_a_flush_is_reported_at_once_and_its_merge_periodically(state_jobs, monkeypatch, step_us, expected):
    driver, run = state_jobs
    driver._run_flush(7, merge_steps(monkeypatch, step_us))()
    assert run() == [(StateFlushed, 7, True), *[(MergeAdvanced, each) for each in expected]]


async def test_a_flush_waits_for_one_step_of_a_merge_and_takes_over_the_rest(state_jobs, monkeypatch):
    driver, run = state_jobs
    first = merge_steps(monkeypatch, MERGE_SLICE_US // 10)
    driver._run_flush(7, first)()
    driver._state.submit(lambda: driver._run_flush(8, iter([100, 50])))
    assert run() == [(StateFlushed, 7, True), (MergeAdvanced, 80), (StateFlushed, 8, True), (MergeAdvanced, 0)]
    assert list(first) == [60, 40, 20]


@pytest.mark.parametrize(("job_ms", "merged_ms"), [(0, 1), (5, 5 * MERGE_TIME_RATIO), (500, MERGE_SLICE_US // 1000)])
async def test_a_merge_takes_time_in_proportion_to_the_jobs_beside_it(state_jobs, monkeypatch, job_ms, merged_ms):
    """A split waits for a series of short jobs, while a snapshot's chunks take long and must not starve the merge."""
    (driver, run), clock, waits = state_jobs, SimpleNamespace(ms=0), []
    monkeypatch.setattr("shardraft.server.loop.driver.now_us", lambda: 1000 * clock.ms)

    def steps():
        for _ in range(1000):
            clock.ms += 1
            yield 50

    def job(queued_ms):
        waits.append(clock.ms - queued_ms)
        clock.ms += job_ms
        if len(waits) < 4:
            driver._state.submit(partial(job, clock.ms))
        return lambda: None

    driver._run_flush(7, steps())()
    driver._state.submit(partial(job, clock.ms))
    run()
    assert waits == [1, merged_ms, merged_ms, merged_ms]


@pytest.mark.parametrize(("steps", "pauses"), [([], 1), ([100, 80, 60], 0)])
async def test_staging_a_snapshot_pauses_the_state_thread_only_without_a_merge(state_jobs, monkeypatch, steps, pauses):
    (driver, run), paused = state_jobs, []
    monkeypatch.setattr(driver._pace, "yield_to_loop", lambda: paused.append(True))
    monkeypatch.setattr("shardraft.server.loop.driver.MERGE_SLICE_US", 0)
    driver._run_flush(7, iter(steps))()
    driver._submit(StageChunk(1, 0, b"a chunk"))
    run()
    assert len(paused) == pauses


async def test_closing_cancels_a_running_snapshot_and_reports_no_failure(tmp_path, monkeypatch):
    driver, _, store, failures, _ = start_driver(tmp_path)
    has_begun, is_cancelled, callbacks = threading.Event(), threading.Event(), []
    cancel = store.cancel_background_work

    def pause_until_cancelled():
        has_begun.set()
        is_cancelled.wait()

    monkeypatch.setattr(store, "cancel_background_work", lambda: (cancel(), is_cancelled.set()))
    monkeypatch.setattr(store._outgoing._pace, "yield_to_loop", pause_until_cancelled)
    monkeypatch.setattr(driver._snapshots, "_call_soon", callbacks.append)
    driver._submit(SpoolSnapshot(1, 1))
    await trio.to_thread.run_sync(has_begun.wait)
    assert await driver.close()
    assert (failures, callbacks, list(tmp_path.rglob("outgoing-*"))) == ([], [nothing], [])
    store.close()


async def test_stopping_skips_queued_transfers_and_sweeps_but_no_other_job(state_jobs, monkeypatch):
    (driver, run), called = state_jobs, []
    for name in ("stage_chunk", "install_snapshot", "sweep", "save_shard_map"):
        monkeypatch.setattr(driver._store, name, lambda *_, name=name: called.append(name))
    for job in (StageChunk(1, 0, b"a chunk"), InstallSnapshot(1, 1, 1, 1), driver._host.addresses.shard_map):
        driver._submit(job)
    driver._cancel_background_work()
    run()
    assert called == ["save_shard_map"]


async def test_stopping_abandons_a_long_merge_and_lets_the_host_flush_again(state_jobs, monkeypatch):
    driver, run = state_jobs
    steps = merge_steps(monkeypatch, STOP_MERGE_US_MAX // 2)
    driver._cancel_background_work()
    driver._run_flush(7, steps)()
    assert run() == [(StateFlushed, 7, True), (MergeAdvanced, 80), (MergeAdvanced, 60), (MergeAdvanced, 0)]
    assert list(steps) == [40, 20]


async def test_closing_ends_a_scrub_that_never_pauses(tmp_path, monkeypatch):
    monkeypatch.setattr("shardraft.storage.store.DiskStore.maintain", lambda _: 0.0)
    driver, _, store, _, _ = start_driver(tmp_path)
    assert await driver.close()
    store.close()
