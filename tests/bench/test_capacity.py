"""The arithmetic and the reports of ``make bench-scaling`` and ``make bench-learners``."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from bench.capacity import callers
from bench.capacity.callers import Deployment, Round, Setup
from bench.capacity.report import Report
from bench.harness.saved import Table, saved_path


class FakeMachine:
    """A clock, a quota and all callers. Each caller makes three calls, of which the last ends a second late."""

    def __init__(self):
        self.now, self.quota, self.endpoints = 1.0, None, []

    @contextmanager
    def cpu_quota(self, pids, share):
        self.quota = pids, share
        yield
        self.quota = None

    def send(self, message):
        if isinstance(message, tuple):
            assert self.quota is None, "a caller connected under the quota"
            self.endpoints.append(message[1])
        else:
            assert self.quota == ([1, 8], 0.1)
            self.now = message + 1

    def recv(self):
        return 3 if self.quota else 0


def test_a_round_counts_the_calls_that_its_callers_complete_under_the_quota(monkeypatch):
    machine = FakeMachine()
    monkeypatch.setattr(callers, "time", SimpleNamespace(monotonic=lambda: machine.now))
    monkeypatch.setattr(callers, "cpu_quota", machine.cpu_quota)
    monkeypatch.setattr(callers, "cpu_seconds", lambda pid: machine.now * pid / 100)
    setup = Setup(Deployment(["a", "b"], [1, 8]), callers.puts, 20)
    assert callers.measure(setup, [machine] * 30, 0.1, 2) == pytest.approx((20, 1_000, 0.8))
    assert machine.endpoints == ["a", "b"] * 10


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
        report.add(column, {name: [Round(rate, 25, used) for rate in each] for name, each in rates.items()})
    report.save()
    assert {row[0]: str(row[1]) for row in Table.read(saved_path("hosts", tmp_path)).rows} == {
        "4 times the callers": "4.0 (2.0 to 6.0)",
        "the same callers": "2.0 (2.0 to 3.0)",
        "control, with the same callers": "0.9 (0.9 to 0.9)",
    }
    assert "| 400 (400 to 600) at 25 ms | 60 % |" in Table.read(saved_path("hosts-rates", tmp_path)).as_markdown()
    assert (tmp_path / "capacity.png").read_bytes().startswith(b"\x89PNG")
