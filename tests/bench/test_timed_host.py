"""The timer that measures a host's longest turn for ``bench.shards``."""

import json
from types import SimpleNamespace

from bench import timed_host


def test_a_signal_at_the_end_of_a_step_keeps_earlier_steps_out_of_the_next_report(tmp_path, monkeypatch):
    report = tmp_path / "report.json"
    timer = timed_host.StepTimer(report)
    clock = SimpleNamespace(seconds=0, has_signal=False)

    def thread_time():
        if clock.has_signal:
            timer.request_report()
        return clock.seconds

    def take_step(seconds, has_signal):
        timer.before_task_step(None)
        clock.seconds += seconds
        clock.has_signal = has_signal
        timer.after_task_step(None)
        clock.has_signal = False

    monkeypatch.setattr(
        timed_host, "time", SimpleNamespace(perf_counter=lambda: clock.seconds, thread_time=thread_time)
    )
    take_step(300, has_signal=False)
    take_step(1, has_signal=True)
    assert json.loads(report.read_text()) == {"seconds": 300, "cpu_seconds": 300}
    take_step(2, has_signal=True)
    assert json.loads(report.read_text()) == {"seconds": 2, "cpu_seconds": 2}
