"""Checks that the system test finds bugs outside the simulator's reach: ``python -m tests.system.planted [NAME...]``.

Each bug is an edit in a copy of the source, which only some nodes run. Real timing varies, so a bug gets several runs.
"""

import shutil
import signal
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from tests.system.checks import HARM
from tests.system.cluster import ROOT
from tests.system.network import has_namespaces
from tests.system.report import Report
from tests.system.series import judge_run, record_run
from tests.system.world import draw_world

SEEDS, SECONDS, SHARDS = (2, 3, 7, 14, 18, 22), 40, 4
_ROUTER = "router/shardraft_router"
_DELAYS = ["suspend", "overload"]
_WRONG_WRITES = {"writes_apply_once", "additions_count_once"}


@dataclass(frozen=True)
class Bug:
    description: str
    nodes: list
    edits: list
    """Each is a path, a text that occurs there once, and its replacement."""
    checks: set
    """One of these must fail."""
    steps: list | None = None
    faults: list | None = None
    """The only steps and faults, for a bug that needs many repetitions of one. A long series has those anyway."""


BUGS = {
    "driver": Bug(
        "A closing router reports its writes in flight as not applied.",
        ["asyncio", "trio", "threads"],
        [(f"{_ROUTER}/runtime/driver.py", "self._ended(call.error.applied)", 'self._ended("no")')],
        _WRONG_WRITES,
        faults=_DELAYS,
    ),
    "fast-path": Bug(
        "After the driver has taken a call over, the ordinary path makes it again.",
        ["script"],
        [
            (f"{_ROUTER}/blocking/fast_path.py", "return self._resume(flight)", "self._resume(flight)"),
            (f"{_ROUTER}/blocking/handover.py", "if not IS_ATOMIC or ", "if "),  # The copy is not compiled.
        ],
        _WRONG_WRITES,
        faults=_DELAYS,
    ),
    "gateway": Bug(
        "A write with an unknown outcome gets the status 503, which means that it was not applied.",
        ["gateway"],
        [("shardraft/gateway/exchange.py", '"no" else 504', '"no" else 503')],
        _WRONG_WRITES,
    ),
    "backup": Bug(
        "A backup saves each shard at another moment, without pausing transactions.",
        ["commands"],
        [
            ("shardraft/admin/backup.py", "if self._needs_cut:", "if False:"),
            ("shardraft/admin/backup.py", "if snapshot.transaction_index and not self._stale:", "if False:"),
        ],
        {"restores_are_whole"},
        steps=["back_up"],
        faults=["kill_leader"],
    ),
    "archiver": Bug(
        "The archiver dates entries three seconds late, and records no uncertainty.",
        ["archiver"],
        [
            ("shardraft/archive/copying.py", "position.complete_us + 1)", "position.complete_us + 3_000_000)"),
            ("shardraft/archive/copying.py", "uncertainty_us=uncertainty_us", "uncertainty_us=0"),
        ],
        {"copies_miss_nothing"},
    ),
    "abandoned-claim": Bug(
        "A gateway withdraws the claim of a waiter that has left only while another claim is ahead.",
        ["gateway"],
        [(f"{_ROUTER}/core/locks/repeatable.py", "if others == []:", "if False:")],
        {"ended_blocks_leave_nothing"},
        steps=["none"],
        faults=["none"],
    ),
    "outdated-ttls": Bug(
        "One voter answers a list of keys with TTLs, also for the shards that it only follows.",
        ["asyncio", "trio", "threads", "script"],
        [
            (f"{_ROUTER}/core/scans/first_pages.py", "if reply.ttls_ms or (", "if ("),
            (f"{_ROUTER}/core/scans/first_pages.py", "any(each.reply.ttls_ms for each in page.replies)", "False"),
        ],
        {"lists_report_current_ttls"},
        steps=["none"],
        faults=["none"],
    ),
}


def plant(bug, tree):
    for package in ("shardraft", "router", "schema"):
        shutil.copytree(ROOT / package, tree / package, ignore=shutil.ignore_patterns("__pycache__"))
    for path, correct, wrong in bug.edits:
        (tree / path).write_text((tree / path).read_text().replace(correct, wrong))


def is_found(bug, scratch):
    plant(bug, scratch / "tree")
    for seed in SEEDS:
        world = replace(draw_world(seed, has_release=False), shards=SHARDS, partitioning="hash", has_leases=False)
        print(world)
        (directory := scratch / str(seed)).mkdir()
        options = {"trees": dict.fromkeys(bug.nodes, scratch / "tree"), "steps": bug.steps, "faults": bug.faults}
        record_run(directory, world, seconds=SECONDS, judges_harm=False, has_namespaces=has_namespaces(), **options)
        if judge_run(directory, Report(judges_harm=not bug.checks.isdisjoint(HARM))) & bug.checks:
            return True
    return False


def main(names):
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the run's processes end too.
    sys.stdout.reconfigure(line_buffering=True)
    missed = []
    for name in names:
        print(f"==> {name}: {BUGS[name].description}")
        with tempfile.TemporaryDirectory() as scratch:
            if not is_found(BUGS[name], Path(scratch)):
                missed.append(name)
    print(f"MISSED: {', '.join(missed)}" if missed else f"found: {', '.join(names)}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(BUGS)))
