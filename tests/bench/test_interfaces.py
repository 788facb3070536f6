"""The timing and the tables of ``make bench-interfaces``."""

import sys
import threading
from types import SimpleNamespace

import pytest

from bench.harness import saved
from bench.harness.saved import Table, saved_path
from bench.interfaces import __main__ as program
from bench.interfaces import caller
from bench.interfaces.caller import Cost, time_calls
from bench.interfaces.twins import run_blocking
from bench.interfaces.workloads import Workload


@pytest.fixture(autouse=True)
def _skip_the_disk_probe(monkeypatch):
    monkeypatch.setattr(saved, "describe_machine", lambda _: "Two cores.")


def test_a_cost_is_per_unit_and_includes_the_servers_but_not_the_preparation(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(caller, "time", SimpleNamespace(monotonic=lambda: clock.now, perf_counter=lambda: clock.now))
    monkeypatch.setattr(caller, "own_seconds", lambda: clock.now / 2)
    monkeypatch.setattr(caller, "cpu_seconds", lambda _: clock.now)

    def taking(seconds):
        return lambda: setattr(clock, "now", clock.now + seconds)

    assert run_blocking(time_calls(Workload(units=1_000), [1, 2], 30, taking(7), taking(2))) == (5_000, 2_000, 1_000)


def test_a_wrong_result_fails_the_run():
    with pytest.raises(RuntimeError, match="size 2 instead of 3"):
        run_blocking(time_calls(Workload(result=3), [], 0, None, lambda: ["a", "b"]))


def test_the_columns_alternate_and_those_without_the_workload_are_omitted():
    asked = []

    def measure(_, interface, __):
        asked.append(interface)
        return None if interface == "HTTP" else Cost(1, 1, 1)

    columns = dict.fromkeys(["trio", "baseline trio", "HTTP"], SimpleNamespace(measure=measure))
    assert list(program.measure("get", columns, 2, 0)) == ["trio", "baseline trio"]
    assert asked == ["trio", "trio", "HTTP", "HTTP", "trio", "trio"]


def test_the_tables_have_costs_rates_and_ratios(tmp_path, monkeypatch):
    monkeypatch.setattr(program, "etcd_version", lambda: "3.5")
    elapsed_us = {"blocking": 1, "HTTP": 4, "etcd": 2, "baseline blocking": 2, "baseline HTTP": 5}
    rounds = {column: [Cost(10 * each, each, 1_000)] for column, each in elapsed_us.items()}
    program.save_tables({"first list of 1,000 keys": rounds}, ["blocking", "HTTP", "etcd"], "1.0", tmp_path)
    tables = [Table.read(saved_path(name, tmp_path)) for name in ("interfaces", "lists", "interfaces-baseline")]
    assert [list(map(str, table.rows[0][1:])) for table in tables] == [
        ["10.0 / 1.00", "40.0 / 4.00", "20.0 / 2.00"],
        ["1,000", "250", "500", "2.00", "0.50"],
        ["0.50", "0.80"],
    ]


@pytest.mark.slow
@pytest.mark.linux
def test_a_list_is_measured_through_every_interface_beside_a_baseline(tmp_path):
    options = ["--rounds=1", "--seconds=0", f"--out={tmp_path}", f"--baseline={sys.executable}"]
    program.main(["repeated list of 3 keys", *options, "--only", *program.OWN])
    ((_, *ratios),) = Table.read(saved_path("interfaces-baseline", tmp_path)).rows
    assert [ratio.median > 0 for ratio in ratios] == [True] * len(program.OWN)


def test_a_failed_write_beside_the_timed_calls_fails_the_run():
    called = threading.Event()

    def fail():
        called.set()
        raise RuntimeError("refused")

    with pytest.raises(RuntimeError, match="refused"), caller.repeating(fail):
        called.wait()


@pytest.mark.slow
@pytest.mark.linux
def test_the_workloads_of_transactions_and_whole_reads_run(tmp_path):
    names = [
        "transaction on 4 keys",
        "transaction that reads 4 keys and writes one",
        "read-only transaction of one key",
        "read-only transaction that lists 3 keys",
        "scan of 3 keys beside transfers",
        "watch that catches up on 4 changes of transfers",
        "stale list of 3 keys at a learner",
    ]
    program.main([*names, "--rounds=1", "--seconds=0", f"--out={tmp_path}", "--only", "trio", "blocking", "HTTP"])
    rows = Table.read(saved_path("interfaces", tmp_path)).rows
    assert [(row[0], len([cell for cell in row[1:] if cell])) for row in rows] == [
        (name, 2 if "transaction" in name else 3) for name in names
    ]
