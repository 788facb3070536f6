"""Reads pay for deleted keys only until a flush or merge removes them, and a deleted key never returns."""

from itertools import count

import pytest

from shardraft.kv import dead_rows
from shardraft.kv.dead_rows import DEAD_ROW_BYTES, DEAD_ROWS_MIN
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.shards.keyspace import Partitioning, prefix_range
from shardraft.storage.state import writing
from shardraft.storage.state.merge_demand import MergeDemand
from shardraft.storage.state.merge_schedule import ROW_COST
from shardraft.storage.state.merging import DEAD_BATCHES_MAX
from tests.contracts.store_walks import WalkedHost
from tests.kv.replica import delete, put
from tests.storage.visits import LAYOUTS, Visits, reads_of

pytestmark = pytest.mark.replaces_code

LIVE, DEAD = 20, 600


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr(dead_rows, "DEAD_ROWS_MIN", 100)
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 50)


class UsedHost(WalkedHost):
    """A host that does the flushes and merges that its reads request."""

    merge_steps = 0

    def serve_requests(self, steps_max=1000):
        if any(machine.dead_rows.justify(machine.buffer_bytes) for machine in self.machines):
            self.flush()
            for machine in self.machines:
                machine.dead_rows.skipped = 0
        for _ in range(steps_max):
            self.merge_steps += self.store.state.is_merge_requested
            if not self.store.sweep():
                break

    def write_and_flush(self):
        self.write(self.random.choice((15, 15, 120)))
        self.flush()

    def steps(self):
        return [*super().steps(), *[self.write_and_flush, lambda: self.serve_requests(self.random.randint(1, 9))] * 5]

    def churn(self, keys):
        """Leave ``keys`` in a run, and their deletions in the write buffer."""
        self.apply(list(map(put, keys)))
        self.flush()
        self.apply(list(map(delete, keys)))


def test_a_merge_is_requested_once_the_skipped_rows_justify_the_size_of_the_runs():
    demand, requests = MergeDemand(), []
    demand.runs_bytes, demand.on_request = 10 * DEAD_ROW_BYTES, lambda: requests.append(demand.is_requested)
    for expected in ([], [True]):
        demand.add(DEAD_ROWS_MIN + 9)
        assert requests == expected
        demand.add(1)
    assert requests == [True, True]


@pytest.mark.heavy
@pytest.mark.parametrize("layout", LAYOUTS)
def test_repeated_reads_visit_as_many_rows_as_in_a_fresh_store(disk_world, monkeypatch, low_limits, layout):
    partitioning, has_index, prefix = LAYOUTS[layout]
    visits, host = Visits(monkeypatch), UsedHost(disk_world, partitioning, has_index=has_index, shards=1)
    host.apply([put(b"%s%02d" % (prefix, number)) for number in range(LIVE)])
    host.flush()
    for name, read in reads_of(host, prefix).items():
        fresh = visits.of(read, LIVE)
        host.churn([b"%s%02d-%d" % (prefix, number % LIVE, number) for number in range(DEAD)])
        assert visits.of(read, LIVE) >= DEAD, name
        for _ in range(3):
            host.serve_requests()
            used = visits.of(read, LIVE)
        assert used <= fresh + 1, name
        assert not host.store.state.runs_bytes(), name


@pytest.mark.heavy
@pytest.mark.parametrize("layout", ["index", "tag", "range"])
def test_a_queue_with_an_unfinished_job_keeps_its_cost(disk_world, monkeypatch, low_limits, layout):
    partitioning, has_index, prefix = LAYOUTS[layout]
    visits, host = Visits(monkeypatch), UsedHost(disk_world, partitioning, has_index=has_index, shards=1)
    jobs = [b"%s%03d" % (prefix, number) for number in range(301)]
    host.apply(list(map(put, jobs)))
    host.flush()
    parts, costs = host.tag_span() if layout == "tag" else (), []

    def second_job():
        return next(host.pages(prefix_range(prefix), *parts, rows_max=2)).keys[1]

    for job in jobs[1:]:
        costs.append(visits.of(second_job, host.routing(job)))
        host.apply([delete(job)])
        host.serve_requests()
    assert sum(costs[200:]) <= 1.25 * sum(costs[:100])


@pytest.mark.parametrize("are_rewritten", [True, False])
def test_repeated_counts_request_a_merge_only_if_runs_have_the_same_keys(disk_world, low_limits, are_rewritten):
    host, keys = UsedHost(disk_world, shards=1), [b"jobs/%080d" % number for number in range(DEAD)]
    for run in range(2):
        host.apply(list(map(put, keys if are_rewritten else keys[run::2])))
        host.flush()
    for _ in range(5):
        assert reads_of(host, b"jobs/")["count"]() == DEAD
    assert host.store.state.is_merge_requested is are_rewritten


def test_counts_during_a_merge_of_live_keys_request_no_further_merge(disk_world, low_limits):
    host = UsedHost(disk_world, shards=1)
    for run in range(2):
        host.apply([put(b"jobs/%080d" % number) for number in range(run, DEAD, 2)])
        host.flush()
    while host.store.state.merge_when_idle():
        for _ in range(5):
            assert reads_of(host, b"jobs/")["count"]() == DEAD
        assert not host.store.state.is_merge_requested


def test_reads_of_live_keys_request_nothing(disk_world, low_limits):
    host = UsedHost(disk_world, shards=1)
    host.apply([put(b"jobs/%d" % number) for number in range(DEAD)])
    for _ in ("buffered", "in a run"):
        assert {read() for read in reads_of(host, b"jobs/").values()} == {DEAD}
        host.flush()
    assert not host.machines[0].dead_rows.skipped
    assert not host.store.state.is_merge_requested


@pytest.mark.parametrize("is_state_large", [False, True])
def test_many_deletions_in_a_small_state_are_merged_before_the_first_read(disk_world, low_limits, is_state_large):
    host = UsedHost(disk_world, shards=1)
    host.apply([put(b"other", bytes(DEAD * DEAD_ROW_BYTES if is_state_large else 1))])
    host.churn([b"jobs/%d" % number for number in range(DEAD)])
    host.flush()
    host.serve_requests()
    assert bool(host.store.state.runs_bytes()) is is_state_large


def test_a_requested_merge_waits_for_disk_space(disk_world, low_limits, monkeypatch):
    host = UsedHost(disk_world, shards=1)
    host.churn([b"jobs/%d" % number for number in range(DEAD)])
    host.flush()
    host.check()
    for is_full in (True, False):
        free_bytes = 30 << 20 if is_full else 1 << 40
        monkeypatch.setattr("shardraft.storage.directory.DataDirectory.free_bytes", lambda _, size=free_bytes: size)
        host.serve_requests()
        assert bool(host.store.state.runs_bytes()) is is_full


def test_a_small_flush_keeps_only_the_deletions_that_hide_an_older_value(disk_world, monkeypatch, low_limits):
    monkeypatch.setattr(writing, "TRANSACTION_BYTES_MAX", 32 << 10)
    host = UsedHost(disk_world, shards=1)
    for operations in (
        [put(b"tree")],
        [put(b"large run"), *[put(b"%d" % number, bytes(1000)) for number in range(60)]],
        [put(b"small run"), put(b"tree")],
        [put(b"buffer"), *map(delete, (b"tree", b"large run", b"small run", b"buffer"))],
        [put(b"later")],
    ):
        host.apply(operations)
        host.flush()
    assert {key[2:] for key, record in host.store.scan(1, b"", b"") if not record} == {b"tree", b"large run"}
    host.crash()
    host.check()


@pytest.mark.sweep
@pytest.mark.parametrize("is_put_flushed", [False, True])
@pytest.mark.parametrize("merge_steps", range(4))
def test_a_key_that_is_deleted_again_after_an_interrupted_merge_stays_deleted(
    disk_world, low_limits, merge_steps, is_put_flushed
):
    host = UsedHost(disk_world, shards=1)
    host.churn([b"lock"])
    host.apply([put(b"%d" % number) for number in range(60)])
    host.flush()
    host.store.state.merge_demand.is_requested = True
    for _ in range(merge_steps):  # The steps merge the rows, merge the key index, and drop the run.
        host.store.state.merge_for_reads()
    host.crash()
    host.apply([put(b"lock")])
    if is_put_flushed:
        host.flush()
    host.apply([delete(b"lock")])
    host.flush()
    assert reads_of(host, b"lock")["range check"]() == 0
    host.store.state.purge()
    host.check()


@pytest.mark.parametrize(("is_in_tree", "batches"), [(True, 1), (False, DEAD_BATCHES_MAX)])
def test_a_step_of_a_merge_passes_more_deletions_if_they_change_nothing(disk_world, low_limits, is_in_tree, batches):
    host = UsedHost(disk_world, Partitioning.RANGE, shards=1)
    host.churn([b"jobs/%d" % number for number in range(DEAD)])
    if is_in_tree:
        host.store.state.purge()
    host.flush()
    merger = host.store.state._merger
    merger.start()
    assert merger.merge(1, 10, 1 << 20, is_indexing=False) == pytest.approx(10 * batches * ROW_COST, rel=0.02)
    host.store.state.purge()
    assert not list(host.store.scan(1, b"", b""))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(6))
def test_every_kind_of_read_agrees_with_a_model_while_dead_rows_are_removed(disk_world, monkeypatch, low_limits, seed):
    monkeypatch.setattr(dead_rows, "DEAD_ROW_BYTES", 1 << 20)
    monkeypatch.setattr(writing, "MERGE_RECORDS_MAX", 40)
    monkeypatch.setattr(writing, "TRANSACTION_BYTES_MAX", 32 << 10)
    partitioning, has_index, _ = LAYOUTS[("range", "index", "slots")[seed % 3]]
    clock = count(step=TIME_SLICE_US // 5).__next__ if seed % 2 else None
    host = UsedHost(disk_world, partitioning, has_index=has_index, slots=8, seed=seed, clock=clock)
    host.run(60)
    assert host.merge_steps
    host.flush()
    host.store.state.purge()
    host.crash()
    host.check()
