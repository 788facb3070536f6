"""Snapshots, upgrades, divergence and damaged keys, on a simulated cluster."""

from collections import deque
from itertools import count

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router import Compacted, DeadlineExceeded, Diverged, InvalidArgument, Outdated, TooLarge, command
from shardraft_router.core.freshness import Demand
from tests.machines.simulated import (
    EVERY_TYPE,
    KEYS,
    TIMEOUT_US,
    Copy,
    Table,
    create_as_an_earlier_version,
    stored,
    stored_later,
)
from tests.sim.cluster import Cluster

CLOCK = count()


class Faulty(Table):
    @command
    def return_time(self):
        return next(CLOCK)

    @command
    def store_time(self):
        self.rows["time"] = next(CLOCK)

    @command
    def store_queue(self):
        self.rows["queue"] = deque([1])

    @command
    def recurse(self):
        self.recurse()


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


def test_snapshots_bound_the_stored_keys_and_keep_types_and_call_ids(cluster):
    first = Copy(cluster)
    first.do(Table.set, 1, EVERY_TYPE, call_id="first")
    cluster.write(KEYS.chunks_at(1) + b"0", b"abandoned")
    for _ in range(8):
        first.write_until_snapshot()
    assert len(stored_later(cluster, KEYS.log)) < 10
    assert len(stored_later(cluster, KEYS.chunks)) == 4, "two snapshots, each with its names"
    second = Copy(cluster)
    assert second.do(Table.set, 1, "ignored", call_id="first") == 1
    assert repr(second.state().rows[1]) == repr(EVERY_TYPE)


def test_programs_that_exit_after_one_command_store_snapshots(cluster):
    for number in range(1, 13):
        copy = Copy(cluster)
        assert copy.do(Table.set, 1, "x" * 600) == number
        copy.local.close()
    assert len(stored_later(cluster, KEYS.log)) < 8


def test_waiting_commands_share_an_entry_and_cancelled_ones_are_dropped(cluster):
    copy = Copy(cluster)
    pending = [copy.submit(Table.set, number, 0) for number in range(256)]
    copy.client.core.cancel(pending[0].call)
    assert copy.do(Table.set, "last", 0) == 256
    assert len(stored_later(cluster, KEYS.log)) == 1


def test_large_commands_and_a_snapshot_of_several_chunks(cluster):
    copy = Copy(cluster)
    with pytest.raises(TooLarge, match="limit of 1048448"):
        copy.do(Table.set, 1, "x" * (1 << 20))
    copy.submit(Table.set, 1, "x" * (1048448 - len('["set",null,1,""]')))
    assert copy.do(Table.set, 2, "y") == 2
    assert len(stored_later(cluster, KEYS.chunks)) > 1
    assert Copy(cluster).state().rows == copy.state().rows


def test_an_outage_ends_bounded_queries_and_a_retry_applies_once(cluster):
    copy, second = Copy(cluster), Demand(1_000_000)
    copy.run(copy.local.catch_up(second, copy.client.clock.now_us() + 1_000_000))
    assert copy.local.is_fresh(second, copy.client.clock.now_us())
    cluster.crash(1)
    with pytest.raises(DeadlineExceeded, match="machine 'm'"):
        copy.do(Table.set, 1, 1, call_id="once", timeout_us=1_000_000)
    assert not copy.local.is_fresh(second, copy.client.clock.now_us())
    cluster.restart(1)
    assert copy.do(Table.set, 1, 1, call_id="once") == 1


def test_a_committed_command_that_is_not_applied_in_time_has_an_unknown_outcome(cluster):
    stalled, other = Copy(cluster), Copy(cluster)
    stalled.local._watcher.on_ready = lambda: None
    other.do(Table.set, 1, 1)
    with pytest.raises(DeadlineExceeded, match=r"^machine 'm': timed out") as raised:
        stalled.do(Table.set, 2, 2, timeout_us=500_000)
    assert (raised.value.applied, other.state().writes) == ("unknown", 2)


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_stalled_caller_gets_its_result_from_a_snapshot(cluster, monkeypatch, is_saved):
    if not is_saved:
        monkeypatch.setattr("shardraft_router.core.machines.state.SAVED_RESULTS_BYTES_MAX", 0)
    stalled, other = Copy(cluster), Copy(cluster)
    stalled.local._watcher.on_ready = lambda: None
    other.do(Table.set, 1, "result")
    pending = stalled.submit(Table.pop, 1)
    stalled.client.pump()
    other.write_until_snapshot()
    stalled.local._end_watch()
    stalled.run([pending.call])
    assert stalled.writer.result_of(pending) == "result" if is_saved else isinstance(pending.error, Compacted)


@pytest.mark.parametrize(("method", "message"), [(Faulty.return_time, "results"), (Faulty.store_time, "rows differs")])
def test_divergence_is_reported_and_all_copies_adopt_a_repair(cluster, method, message):
    create_as_an_earlier_version(cluster)
    first, second = Copy(cluster, Faulty), Copy(cluster, Faulty)
    first.do(method)
    first.write_until_snapshot()
    with pytest.raises(Diverged, match=message):
        second.state()
    first.do(Faulty.return_time)
    first.do(Faulty.store_time)
    with pytest.raises(Diverged, match="repair=True"):
        Copy(cluster, Faulty)
    repaired = Copy(cluster, Faulty, repair=True)
    cluster.run(seconds=1.5)
    for copy in (first, second, repaired):
        copy.write_until_snapshot()
    assert first.state().rows == second.state().rows == repaired.state().rows
    first.do(method)
    first.write_until_snapshot()
    with pytest.raises(Diverged):
        repaired.state()


def test_a_fatal_command_is_removed_by_deleting_its_entry(cluster):
    copy = Copy(cluster, Faulty)
    copy.do(Table.set, 1, 1)
    with pytest.raises(Diverged, match="RecursionError") as raised:
        copy.do(Faulty.recurse)
    assert raised.value.applied == "unknown"
    cluster.wait(cluster.delete(stored_later(cluster, KEYS.log)[-1][0]))
    with pytest.raises(Diverged, match="was deleted"):
        Copy(cluster, Faulty)
    assert Copy(cluster, Faulty, repair=True).do(Table.set, 2, 2) == 2


def test_an_old_program_works_until_a_new_command_is_called(cluster):
    class Newer(Table):
        def __init__(self):
            super().__init__()
            self.tags = []

        @command
        def tag(self):
            self.tags.append(1)

    old, new = Copy(cluster), Copy(cluster, Newer)
    new.write_until_snapshot()
    old.write_until_snapshot()
    new.do(Newer.tag)
    with pytest.raises(Outdated, match="'tag', which is not a command of Table"):
        old.state()
    assert Copy(cluster, Newer).state().tags == [1]


def test_a_newer_snapshot_version_is_refused(cluster):
    old = Copy(cluster)
    Copy(cluster, type("Newer", (Table,), {"snapshot_version": 2})).write_until_snapshot()
    for use in (old.state, lambda: Copy(cluster)):
        with pytest.raises(Outdated, match="version 2"):
            use()


def test_a_state_that_is_too_large_refuses_commands_and_loses_nothing(cluster):
    copy = Copy(cluster, state_bytes_max=2000)
    copy.do(Table.set, 1, "x" * 2000)
    for each in (copy, copy, None):
        with pytest.raises(TooLarge, match="state_bytes_max") as raised:
            (each or Copy(cluster, state_bytes_max=2000)).do(Table.set, 2, 2)
        assert raised.value.applied == "no"
    larger = Copy(cluster)
    assert larger.do(Table.pop, 1) == "x" * 2000
    assert copy.state().rows == {}
    assert copy.do(Table.set, 2, 2) == 2


def test_a_state_that_cannot_be_encoded_is_recovered_by_adding_snapshot_methods(cluster):
    class Fixed(Faulty):
        def snapshot(self):
            rows = {key: list(row) if key == "queue" else row for key, row in self.rows.items()}
            return {"writes": self.writes, "rows": rows}

        def restore(self, data):
            self.writes = data["writes"]
            self.rows = {key: deque(row) if key == "queue" else row for key, row in data["rows"].items()}

    copy = Copy(cluster, Faulty)
    copy.write_until_snapshot()
    copy.do(Faulty.store_queue)
    with pytest.raises(InvalidArgument, match=r"Faulty\.rows cannot be encoded: deque"):
        copy.write_until_snapshot()
    assert copy.state().writes + 1 == Copy(cluster, Fixed).do(Table.set, 1, 1)
    assert Copy(cluster, Fixed).state().rows["queue"] == deque([1])
    assert copy.do(Table.set, 2, 2)


@pytest.mark.parametrize("repair", [False, True])
def test_an_imported_machine_is_refused(cluster, repair):
    Copy(cluster).write_until_snapshot()
    other = Cluster(hosts=1)
    for key, _, value in stored(cluster):
        other.write(key, value)
    with pytest.raises(Diverged, match="import"):
        Copy(other, repair=repair)


def test_a_deleted_machine_stops_its_copies_and_leftover_keys_are_refused(cluster):
    copy = Copy(cluster)
    copy.do(Table.set, 1, 1)
    cluster.wait(cluster.delete(KEYS.manifest))
    with pytest.raises(InvalidArgument, match="deleted while it was open"):
        copy.do(Table.set, 1, 1)
    with pytest.raises(InvalidArgument, match="no manifest"):
        Copy(cluster)


@pytest.mark.parametrize(
    ("prefix", "value", "error"),
    [(KEYS.manifest, b"[2]", Outdated), (KEYS.manifest, b"\xff", Diverged), (KEYS.chunks, b"[]", Diverged)],
)
def test_damaged_or_newer_records_are_refused(cluster, prefix, value, error):
    Copy(cluster).write_until_snapshot()
    cluster.write(stored(cluster, prefix)[-1][0], value)
    with pytest.raises(error, match=r"\.machine"):
        Copy(cluster)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.seeds) for seed in range(2, 8))])
@pytest.mark.heavy
def test_machines_pass_the_simulators_checks_under_faults(seed):
    report = simulate(SimulationOptions(seed=seed, seconds=6.0, machines=True))
    assert all(report.checked[f"machine_{kind}"] for kind in ("commands", "queries", "snapshots"))


def test_a_snapshot_is_stored_even_if_encoding_takes_longer_than_the_timeout(cluster):
    class Slow(Table):
        def snapshot(self):
            if self.writes:
                copy.client.clock._origin_us += TIMEOUT_US
                copy.client._wake_us = None  # Its timer was set before the clock jumped.
            return vars(self)

        def restore(self, data):
            vars(self).update(data)

    copy = Copy(create_as_an_earlier_version(cluster), Slow)  # Trials would encode the state too.
    for _ in range(12):
        copy.do(Table.set, 1, "x" * 2000, timeout_us=4 * TIMEOUT_US)
        copy.state()
        assert copy.local.state.manifest.position == copy.local.state.checkpoint
    assert copy.local.state.checkpoint > 0
