"""The arithmetic and the reports of ``make bench-scaling`` and ``make bench-learners``."""

import os
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from bench.capacity import callers, learners
from bench.capacity.callers import Deployment, Round, Setup
from bench.capacity.report import ONE_SLOW, Report
from bench.harness import cpu_quota
from bench.harness.saved import Table, saved_path


class FakeMachine:
    """A clock, a quota and all callers. Each caller makes three calls, of which the last ends a second late.

    The endpoint "voter" answers one of the three.
    """

    def __init__(self):
        self.now, self.quotas, self.shares, self.endpoints = 1.0, {}, None, []

    @contextmanager
    def cpu_quota(self, pids, share):
        self.quotas |= dict.fromkeys(pids, share)
        yield
        self.quotas = {}

    def send(self, message):
        if isinstance(message, tuple):
            assert not self.quotas, "a caller connected under the quota"
            self.endpoints.append(message[1])
        else:
            self.now, self.shares = message + 1, dict(self.quotas)

    def recv(self):
        return Counter(a=2, voter=1) if self.quotas else Counter()


@pytest.fixture
def machine(monkeypatch):
    machine = FakeMachine()
    monkeypatch.setattr(callers, "time", SimpleNamespace(monotonic=lambda: machine.now))
    monkeypatch.setattr(callers, "cpu_seconds", lambda pid: machine.now * pid / 100)
    return machine


def test_a_round_counts_the_calls_that_its_callers_complete_under_the_quota(machine):
    setup = Setup(Deployment(["a", "b"], [1, 8]), callers.puts, 20, machine.cpu_quota)
    assert callers.measure(setup, [machine] * 30, 0.1, 2) == pytest.approx((20, 1_000, 0.8, 20))
    assert machine.endpoints == ["a", "b"] * 10
    assert machine.shares == {1: 0.1, 8: 0.1}


def test_the_reads_of_the_voter_count_only_for_the_total_and_the_latency(machine):
    setup = Setup(Deployment(["a"], [1, 8], "voter"), callers.stale_reads, 30, machine.cpu_quota)
    assert callers.measure(setup, [machine] * 30, 0.1, 2) == pytest.approx((20, 1_000, 0.8, 30))


def test_a_slow_server_gets_a_smaller_quota_and_is_not_the_busiest(machine):
    setup = Setup(Deployment(["a"], [1, 8]), callers.stale_reads, 1, machine.cpu_quota, slow_pid=8)
    assert callers.measure(setup, [machine], 0.1, 2).quota_used == pytest.approx(0.1)
    assert machine.shares == {1: 0.1, 8: 0.025}


def test_a_rotating_caller_connects_to_every_replica_and_then_reads_from_each_in_turn(monkeypatch):
    asked = []
    monkeypatch.setattr(callers, "redis_reads", lambda endpoint, _: lambda _: asked.append(endpoint))
    call = callers.rotating_redis_reads("a,b,c", None)
    assert sorted(asked) == ["a", "b", "c"]
    for _ in range(6):
        call(b"key")
    assert asked == asked[:3] * 3


def test_the_columns_of_the_learners_table_take_turns_in_each_row():
    clusters = [Deployment(["s"], [1]), Deployment(["a", "b"], [2, 3]), Deployment(["c", "d"], [4, 5])]
    table = {each.label: learners.setups_of(each, clusters, 4, None) for each in learners.columns_of("redis")}
    setups = learners.interleave(table)
    assert [column for column, _ in setups] == ["Redis, rotating", "Redis"] * 5
    endpoints = [setup.cluster.endpoints for setup in setups.values()]
    assert endpoints[4:] == [["a,b"], ["a", "b"], ["b"], ["b"], ["c,d"], ["c", "d"]]


def test_control_groups_are_used_only_if_a_quota_can_be_set(monkeypatch):
    @contextmanager
    def cgroup_quota(pid, share):
        assert pid == os.getpid()
        if share < 0.01:
            raise OSError("Invalid argument")
        yield

    monkeypatch.setattr(cpu_quota, "cgroup_quota", cgroup_quota)
    assert [cpu_quota.can_use_cgroups(share) for share in (0.015, 0.005)] == [True, False]


def test_a_server_that_has_exited_is_not_reported_as_idle(monkeypatch):
    monkeypatch.setattr(callers, "cpu_seconds", lambda _: 0.0)
    with pytest.raises(RuntimeError, match="exited"):
        callers.cpu_meter([1])()


@pytest.mark.slow
def test_a_report_has_both_gains_the_control_the_latencies_and_a_plot(tmp_path, monkeypatch):
    monkeypatch.setattr("bench.harness.saved.describe_machine", lambda _: "Two cores.")
    rates = {"few": [100, 200, 100], "small": [200] * 3, "larger": [400, 400, 600], "control": [180] * 3}
    report = Report("hosts", "12 hosts over 3", 4, tmp_path)
    for column, used in (("put", 1.0), ("get", 0.6)):
        report.add(column, {name: [Round(rate, 25, used, rate) for rate in each] for name, each in rates.items()})
    report.save()
    assert {row[0]: str(row[1]) for row in Table.read(saved_path("hosts", tmp_path)).rows} == {
        "4 times the callers": "4.0 (2.0 to 6.0)",
        "the same callers": "2.0 (2.0 to 3.0)",
        "control, with the same callers": "0.9 (0.9 to 0.9)",
    }
    assert "| 400 (400 to 600) at 25 ms | 60 % |" in Table.read(saved_path("hosts-rates", tmp_path)).as_markdown()
    assert (tmp_path / "capacity.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_a_report_of_learners_has_the_throttle_the_reads_of_the_voter_and_the_slow_replica(tmp_path, monkeypatch):
    monkeypatch.setattr("bench.harness.saved.describe_machine", lambda _: "Two cores.")
    rates = {"few": (100, 200), "small": (200, 200), "larger": (400, 400), "control": (200, 200), ONE_SLOW: (300, 320)}
    report = Report("learners", "4 replicas over 1", 4, tmp_path, "stop signals")
    report.add("shardraft", {name: [Round(rate, 25, 1, total)] for name, (rate, total) in rates.items()})
    report.save()
    gains, rates = (Table.read(saved_path(name, tmp_path)) for name in ("learners", "learners-rates"))
    assert [str(row[1]) for row in gains.rows] == [
        "4.0 or 2.0 with the voter",
        "2.0",
        "1.0",
        "1.5 or 1.6 with the voter",
    ]
    assert [str(row[1]) for row in rates.rows[:2]] == ["100 + 100 from the voter, at 25 ms", "200 at 25 ms"]
    assert all(table.header[0].endswith(", with stop signals") for table in (gains, rates))
