"""Runs the system test with one seed after another. A seed repeats its world, but not the timing of its run."""

import argparse
import math
import random
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.system.network import has_namespaces
from tests.system.report import Report
from tests.system.series import judge_run, record_run
from tests.system.world import draw_world
from tests.upgrade import released

RUN_MINUTES_MAX = 4
LONG_MINUTES = 20
"""A series of this length fails if a check never had anything to judge."""


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.system", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=RUN_MINUTES_MAX, help="the time under faults, for all seeds together")
    add("--seed", type=int, default=random.randrange(1_000_000), help="the first seed")
    add("--safety", action="store_true", help="omit the checks of harm, which depend on time, and keep faults brief")
    add("--faults", nargs="+", metavar="NAME", help="inject only these methods of tests.system.faults.Faults")
    add("--steps", nargs="+", metavar="NAME", help="take only these functions of cluster_steps and data_steps")
    add("--release", type=Path, metavar="DIR", help="a build of the last release, instead of its source from Git")
    add("--product", type=Path, metavar="DIR", help="run this version in all processes, and excuse no known fault")
    add("--no-namespaces", action="store_true", help="run as on a system that forbids them")
    add("--output", type=Path, default=Path("build/system"), metavar="DIR", help="where failed runs are kept")
    add("--keep", action="store_true", help="keep the runs that pass too")
    add("--judge", type=Path, nargs="+", metavar="DIR", help="only judge these kept runs again")
    return parser.parse_args()


def run_series(options, report, release):
    """Return whether all runs have passed."""
    is_private = not options.no_namespaces and has_namespaces()
    if not is_private:
        print("without user namespaces and iproute2, the faults include no partitions")
    runs, have_passed = math.ceil(options.minutes / RUN_MINUTES_MAX), True
    options.output.mkdir(parents=True, exist_ok=True)
    for seed in range(options.seed, options.seed + runs):
        world = draw_world(seed, has_release=release is not None)
        print(world)
        nodes, tree = ([*world.nodes, "commands"], options.product) if options.product else (world.released, release)
        directory = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-", dir=options.output.resolve()))
        has_ended = record_run(
            directory,
            world,
            seconds=60 * options.minutes / runs,
            judges_harm=not options.safety,
            has_namespaces=is_private,
            trees={node: tree.resolve() for node in nodes},
            faults=options.faults,
            steps=options.steps,
        )
        if judge_run(directory, report) or not has_ended:
            print(f"seed {seed} FAILED; its history and logs are in {directory}")
            have_passed = False
        elif not options.keep:
            shutil.rmtree(directory)
    return have_passed


def find_release(options, scratch):
    if options.product or options.release:
        return None if options.product else options.release
    if problem := released.unpack(scratch, list(released.LEVELS)[-1]):
        print(f"no process runs the last release: {problem}")
        return None
    return scratch


def main():
    options = parse_options()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # So that the run's processes end too.
    sys.stdout.reconfigure(line_buffering=True)
    report = Report(judges_harm=not options.safety)
    if options.judge:
        has_passed = not set().union(*[judge_run(directory, report) for directory in options.judge])
    else:
        with tempfile.TemporaryDirectory() as scratch:
            has_passed = run_series(options, report, find_release(options, Path(scratch)))
    print(report.summary())
    is_narrowed = options.judge or options.faults or options.steps
    if options.minutes >= LONG_MINUTES and not is_narrowed and report.idle_checks:
        print(f"these checks never had anything to judge: {', '.join(report.idle_checks)}")
        has_passed = False
    print("passed" if has_passed else "FAILED")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
