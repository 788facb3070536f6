"""Starts a run in its own process, and judges what it has recorded."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict

from tests.system.history import History
from tests.system.network import UNSHARE
from tests.system.report import describe_event, describe_failures
from tests.system.world import World

OVERTIME_SECONDS_MAX = 1800
"""For the start and the ending of a run, each of whose waits has a shorter limit."""


def record_run(directory, world, *, seconds, judges_harm, has_namespaces, trees, faults=None, steps=None):
    """Return whether the run itself has ended without an error."""
    settings = {
        "world": asdict(world),
        "seconds": seconds,
        "judges_harm": judges_harm,
        "faults": faults,
        "steps": steps,
    }
    settings |= {"has_namespaces": has_namespaces, "trees": {node: str(tree) for node, tree in trees.items()}}
    (directory / "run.json").write_text(json.dumps(settings))
    command = [*UNSHARE * has_namespaces, sys.executable, "-m", "tests.system.run", directory]
    with subprocess.Popen(command, process_group=0, stdin=subprocess.DEVNULL) as process:
        try:
            return process.wait(seconds + OVERTIME_SECONDS_MAX) == 0
        except subprocess.TimeoutExpired:
            print(f"the run has not ended within {OVERTIME_SECONDS_MAX} s after its time")
            return False
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            shutil.rmtree(directory / "disks", ignore_errors=True)


def judge_run(directory, report):
    """Print the failures, and return the names of their checks."""
    history, world = History.read(directory), World(**json.loads((directory / "run.json").read_text())["world"])
    failures = report.judge(history, world)
    if failures:
        print(describe_failures(failures, history))
        lines = [describe_event(event, history.events[0].began) + "\n" for event in history.events]
        (directory / "history.txt").write_text("".join(lines))
    return set(failures)
