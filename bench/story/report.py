"""Measures the steps of the story, and judges them. A missed target is printed, but only a failure fails the run."""

from __future__ import annotations

import math
import resource
import threading
import time
from collections.abc import Callable

import attrs

from bench.harness.launching import Processes, StartError
from bench.harness.process import anonymous_bytes, cpu_seconds
from bench.harness.saved import Cell, Figure, save_table
from bench.story.bystander import Bystander
from bench.story.data import StoryError
from shardraft_router import ShardraftError

ANONYMOUS_MIB_MAX = 512
TARGET_CALL_SECONDS = 2.0
SPLIT_STEP, KILL_STEP = "load and split", "load and kill"
TARGET_CALL_SECONDS_BY_STEP = {SPLIT_STEP: 0.5, KILL_STEP: math.inf}
"""After a kill, calls wait for an election, which says nothing about the size of the data."""
_SAMPLE_SECONDS = 0.1
HEADER = "step              wall s    CPU s  worst call s  peak anonymous MiB of each server"


@attrs.frozen
class Step:
    name: str
    seconds: float
    cpu_seconds: float
    """Of the servers and the commands, without the clients and the link."""
    worst_call_seconds: float
    peak_mib: dict[str, int]
    errors: list[str]

    def __str__(self) -> str:
        peaks = " ".join(f"{server}={mib}" for server, mib in self.peak_mib.items())
        return f"{self.name:15}{self.seconds:9.1f}{self.cpu_seconds:9.1f}{self.worst_call_seconds:14.2f}  {peaks}"

    def failures(self) -> list[str]:
        large = {server: mib for server, mib in self.peak_mib.items() if mib >= ANONYMOUS_MIB_MAX}
        return self.errors + [f"server {server} used {mib} MiB of anonymous memory" for server, mib in large.items()]


def _cpu_seconds(servers: Processes) -> float:
    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    return exited.ru_utime + exited.ru_stime + sum(map(cpu_seconds, servers.pids))


def measure(name: str, action: Callable[[], None], servers: Processes, bystander: Bystander) -> tuple[Step, bool]:
    """Run ``action``. Returns its measurements, and whether it has finished."""
    peak_mib: dict[str, int] = {}
    is_over, errors = threading.Event(), []

    def sample_memory() -> None:
        while True:
            for server, pid in servers.pids_by_name.items():
                peak_mib[server] = max(peak_mib.get(server, 0), anonymous_bytes(pid) >> 20)
            if is_over.wait(_SAMPLE_SECONDS):
                return

    sampler = threading.Thread(target=sample_memory)
    began, cpu_before = time.monotonic(), _cpu_seconds(servers)
    sampler.start()
    try:
        action()
        servers.check()
    except (ShardraftError, StartError, StoryError) as error:
        errors.append(f"{type(error).__name__}: {error}")
    finally:
        is_over.set()
        sampler.join()
    seconds, cpu, calls = time.monotonic() - began, _cpu_seconds(servers) - cpu_before, bystander.take_calls()
    return Step(name, seconds, cpu, calls.worst_seconds, peak_mib, errors + calls.failures), not errors


def missed_targets(stories: dict[int, list[Step]]) -> list[str]:
    """Describe the targets that the stories, by their megabytes, have missed."""
    return [
        f"{megabytes} MB, {step.name}: a call took {step.worst_call_seconds:.1f} s"
        for megabytes, steps in stories.items()
        for step in steps
        if step.worst_call_seconds >= TARGET_CALL_SECONDS_BY_STEP.get(step.name, TARGET_CALL_SECONDS)
    ]


def save_stories(stories: dict[int, list[Step]]) -> None:
    """Save the steps of the stories, by their megabytes, as the table that the manual publishes."""
    header = ["step", "MB of data", "seconds", "the bystander's worst call, seconds", "MiB of anonymous memory"]
    rows: list[list[Cell]] = [
        [
            step.name,
            f"{megabytes:,}",
            Figure.of([step.seconds], ",.0f"),
            Figure.of([step.worst_call_seconds], ".1f"),
            Figure.of([max(step.peak_mib.values())], ",.0f"),
        ]
        for megabytes, steps in stories.items()
        for step in steps
    ]
    save_table("largest-sizes", header, rows)
