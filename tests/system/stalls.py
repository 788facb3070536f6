"""Records when the machine itself was too busy, so that the checks do not blame the product for a delay."""

from contextlib import suppress
from pathlib import Path

from tests.system.clock import now

INTERVAL_SECONDS = 1
STALL_SECONDS_MIN = 0.5
"""An election timeout. A shorter wait disturbs nothing."""
RUNNABLE_SHARE_MIN = 0.85
"""A process that is runnable for less of its time still keeps up with its work."""


def record_stalls(cluster, stop):
    """Record, for each interval, the seconds for which nodes had more work than the cores had time for."""
    began, times = now(), {}
    while not stop.wait(INTERVAL_SECONDS):
        ended, earlier, times = now(), times, _scheduler_times(cluster)
        overslept, seconds = ended - began - INTERVAL_SECONDS, {}
        for node, pid in times.keys() & earlier.keys():
            ran, waited = (new - old for new, old in zip(times[node, pid], earlier[node, pid], strict=True))
            is_saturated = ran + waited >= RUNNABLE_SHARE_MIN * (ended - began)
            # The scheduler does not count the time for which a virtual machine was paused.
            if (stalled := max(overslept, waited * is_saturated)) >= STALL_SECONDS_MIN:
                seconds[node] = round(stalled, 2)
        if seconds:
            cluster.recorder.note("stall", began=began, seconds=seconds)
        began = ended


def _scheduler_times(cluster):
    """Return the seconds that each process has run, and has waited for a core."""
    times = {}
    for node, process in list(cluster.processes.items()):
        with suppress(OSError, ValueError):  # The process has ended.
            ran_ns, waited_ns, _ = map(int, Path(f"/proc/{process.pid}/schedstat").read_text().split())
            times[node, process.pid] = ran_ns / 1e9, waited_ns / 1e9
    return times
