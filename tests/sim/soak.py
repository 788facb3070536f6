"""Runs simulations with new seeds on all cores for a given time (``make sim-soak MINUTES=30``).

Each failure is shrunk and saved in ``regressions``, where the tests run it from then on. Exits with code 1 if any
simulation failed. Ctrl-C stops the run early, prints the summary and exits with code 130, because a
failure that is being shrunk is not counted yet.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from random import Random

import attrs

from shardraft.errors import InvalidArgument
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.parents import KINDS as TREE
from shardraft.sim.faults.schedule import name_of
from shardraft.sim.options import SimulationOptions, feature_flags
from shardraft.sim.run import Simulation, shrink, simulate
from tests.sim.regression_files import DIRECTORY, save

REPORT_SECONDS = 10.0
POLL_SECONDS = 0.1
MOVES = ("give number twice", "remove beside stopped", "replace all others", "return unheard")
LINKS = ("forget connections", "narrow link", "half open link")
"""``MOVES`` and ``LINKS`` are kinds of faults that are injected only if a simulation's ``kinds`` names them."""
MEANWHILE = ("crash any", "crash leader", "isolate", "cut one way", "flap", "pause")

Failed = tuple[SimulationOptions, str]


def world_of(seed: int) -> SimulationOptions:
    """Return a random combination of sizes, flags and kinds of faults. Retries until the simulator accepts one."""
    random = Random(seed)
    while True:
        with suppress(InvalidArgument):
            return _draw(seed, random)


def _draw(seed: int, random: Random) -> SimulationOptions:
    share = random.choice((0.15, 0.3, 0.6))  # Some bugs need few features, others many at once.
    options = SimulationOptions(
        seed=seed,
        hosts=random.choice((1, 3, 3, 3, 3, 5)),
        spares=random.choice((0, 0, 1, 2, 3)),
        shards=random.choice((1, 2, 2, 3, 5)),
        learners=random.choice(((), (1,), (1, 1), (1, 1), (2, 2))),
        seconds=random.choice((10.0, 20.0, 20.0, 60.0)),
        only_faults=() if random.random() < 0.1 else None,
        **{name: True if is_switch else 2 for name, is_switch in feature_flags().items() if random.random() < share},
    )
    available = [name_of(kind) for kind in Simulation(options).faults.available()]
    scenario_kinds = (*MOVES, *MEANWHILE, "transfer leadership") if options.spares else (*LINKS, *MEANWHILE)
    any_kinds = tuple(random.sample(available, random.randint(1, 8)))
    options = attrs.evolve(options, kinds=random.choice((None, None, None, scenario_kinds, any_kinds, any_kinds, TREE)))
    return Simulation(options).options


def run(options: SimulationOptions) -> tuple[SimulationOptions, Failed | None]:
    """Run one simulation in a worker process.

    Returns the options and the failure, if any. The failure is shrunk to the fewest faults that reproduce it.
    """
    try:
        simulate(options)
    except SimulationFailure as failure:
        print(f"shrinking a failure, which can take minutes: {failure.reason}\n  {options.replay}", flush=True)
        shrunk = shrink(options)
        if shrunk is None:
            return options, (options, failure.reason)
        reason = shrunk.failure.reason
        if reason != failure.reason:  # Shrinking may have led to a different failure, which must not hide the original.
            reason += f"\n  with all faults: {failure.reason}"
        return options, (shrunk.options, reason)
    return options, None


class Soak:
    """Counts the finished simulations, and saves the failures as regression files."""

    def __init__(self, directory: Path, report: Callable[[str], None]) -> None:
        self.done = 0
        self.failed = 0
        self.is_interrupted = False
        self.simulated_seconds = 0.0
        self._directory = directory
        self._report = report
        self._begun = time.monotonic()

    def record(self, options: SimulationOptions, failed: Failed | None) -> None:
        """Record the result of one simulation."""
        self.done += 1
        self.simulated_seconds += options.seconds
        if failed is not None:
            self.failed += 1
            path = save(*failed, self._directory)
            self._report(f"FAILED: {failed[1]}\n  {failed[0].replay}\n  kept as {path}")

    def summary(self) -> str:
        """Seeds, failures and rate so far."""
        elapsed = time.monotonic() - self._begun
        rate = self.simulated_seconds / elapsed if elapsed else 0.0
        seeds = f"{self.done} seeds, {self.failed} failed"
        return f"{elapsed:5.0f} s: {seeds}, {rate:.1f} simulated seconds per second"


def ignore_interrupts() -> None:
    """Ignore Ctrl-C in a worker: the parent process handles it, and terminates the workers."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def worlds(first: int, end: float) -> Iterator[SimulationOptions]:
    """Yield the options for consecutive seeds starting at ``first``, until ``time.monotonic()`` reaches ``end``."""
    seed = first
    while time.monotonic() < end:
        yield world_of(seed)
        seed += 1


def soak(minutes: float, first: int, processes: int) -> Soak:
    """Run consecutive seeds starting at ``first``, for ``minutes``."""
    running = Soak(DIRECTORY, lambda line: print(line, flush=True))
    reported_at = time.monotonic()
    source = worlds(first, reported_at + 60 * minutes)
    with multiprocessing.Pool(processes, ignore_interrupts) as pool:
        # Submit only one simulation per process at a time, because a pool would consume the entire generator at once.
        waiting = deque(pool.apply_async(run, (world,)) for world in islice(source, processes))
        try:
            while waiting:
                waiting[0].wait(POLL_SECONDS)
                if not waiting[0].ready():
                    waiting.rotate()  # A long simulation must not leave the other processes idle.
                    continue
                running.record(*waiting.popleft().get())
                waiting.extend(pool.apply_async(run, (world,)) for world in islice(source, 1))
                if time.monotonic() - reported_at > REPORT_SECONDS:
                    reported_at = time.monotonic()
                    print(running.summary(), flush=True)
        except KeyboardInterrupt:
            running.is_interrupted = True
            pool.terminate()
    return running


def main() -> int:
    parser = argparse.ArgumentParser(prog="make sim-soak", description="Fresh seeds on all cores.")
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--first", type=int, default=None, help="the first seed (default: drawn by lot)")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    arguments = parser.parse_args()
    first = Random().randrange(10**9) * 1000 if arguments.first is None else arguments.first
    print(f"seeds from {first} on, {arguments.minutes:g} minutes, {arguments.processes} processes", flush=True)
    ended = soak(arguments.minutes, first, arguments.processes)
    print(ended.summary())
    if ended.failed:
        return 1
    return 130 if ended.is_interrupted else 0


if __name__ == "__main__":
    sys.exit(main())
