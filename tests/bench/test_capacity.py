"""The arithmetic and the reports of ``make bench-scaling`` and ``make bench-learners``."""

import json
from argparse import Namespace
from collections import Counter

import pytest

from bench.capacity import callers
from bench.capacity.callers import Deployment
from bench.capacity.hosts import WATCHED_HOSTS_PER_CORE_MAX, measure_gains
from bench.capacity.report import Report


class FakeCaller:
    """Makes 100 calls in each round. Its endpoint is the CPU time that they cost each process."""

    def __init__(self, used):
        self._used = used

    def send(self, message):
        if isinstance(message, tuple):
            self._costs, self._calls = message[1], 0
        else:
            self._used.update(self._costs)
            self._calls = 100

    def recv(self):
        return self._calls


def test_a_gain_compares_the_busiest_process_with_that_of_one_reference_cluster(monkeypatch):
    used = Counter()
    monkeypatch.setattr(callers, "cpu_seconds", lambda pid: 1 + used[pid])
    clusters = [Deployment([costs], list(costs)) for costs in ({1: 2, 2: 1}, {3: 3}, {4: 3})]
    pipes = [FakeCaller(used) for _ in range(20)]
    assert callers.compare(callers.puts, clusters, pipes, 2, 0) == [pytest.approx((50, 1.5))] * 2


def test_a_server_that_has_exited_is_not_reported_as_idle(monkeypatch):
    monkeypatch.setattr(callers, "cpu_seconds", lambda _: 0.0)
    with pytest.raises(RuntimeError, match="exited"):
        callers.cpu_meter([1])()


@pytest.mark.slow
def test_a_report_has_the_medians_and_ranges_as_json_markdown_and_a_plot(tmp_path, monkeypatch):
    monkeypatch.setattr("bench.capacity.report.describe_machine", lambda _: "Two cores.")
    report = Report("hosts", tmp_path)
    report.add_gain("puts", 6, [(1_000, 1.0), (2_000, 1.9), (9_000, 7.0)])
    report.add_figure("idle watches", 1.125001, "times", "1.2")
    assert json.loads((tmp_path / "hosts.json").read_text())["gains"]["puts"]["6"]["gain"] == 1.9
    report.finish()
    lines = set((tmp_path / "hosts.md").read_text().splitlines())
    assert {
        "| puts | 1.9 (1.0 to 7.0) |",
        "| puts | 2,000 (1,000 to 9,000) |",
        "| idle watches | 1.13 times | 1.2 |",
        "Two cores.",
    } <= lines
    assert (tmp_path / "capacity.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_a_row_that_is_too_large_for_the_machine_is_skipped_and_reported_as_omitted(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("bench.capacity.report.describe_machine", lambda _: "Two cores.")
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    report = Report("hosts", tmp_path)
    measure_gains(report, 2 * WATCHED_HOSTS_PER_CORE_MAX + 3, Namespace(only=["watched-puts"]))
    assert "watched-puts is skipped for 15 hosts" in capsys.readouterr().out
    report.add_gain("puts", 15, [(1_000, 4.0)])
    report.add_gain("watched puts", 12, [(1_000, 3.0)])
    report.finish()
    assert "| watched puts | 3.0 | omitted |" in (tmp_path / "hosts.md").read_text()
