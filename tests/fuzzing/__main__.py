"""Fuzz the decoders with new seeds. The exit code is 1 if a decoder raised an error that its callers do not handle."""

import argparse
import faulthandler
import sys
import tempfile
import time
import traceback
from itertools import count
from pathlib import Path

import shardraft
from tests.fuzzing.rounds import fuzz
from tests.fuzzing.targets import all_targets

ROUND_INPUTS = 3000
ROUND_SECONDS_MAX = 300
"""A round that takes longer ends the run with a traceback, because a decoder hangs."""


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzzing", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="how long to run; 0 runs one seed")
    parser.add_argument("--first", type=int, default=int(time.time()), help="the first seed; by default the time")
    given = parser.parse_args()
    print(f"{shardraft.build()}, from seed {given.first}", flush=True)
    faulthandler.enable()
    deadline, failures, inputs, accepted = time.monotonic() + 60 * given.minutes, set(), 0, 0
    with tempfile.TemporaryDirectory() as directory:
        targets = all_targets(Path(directory))
        for seed in count(given.first):
            for name, target in targets.items():
                faulthandler.dump_traceback_later(ROUND_SECONDS_MAX, exit=True)
                try:
                    accepted += fuzz(target, seed, ROUND_INPUTS)
                    inputs += ROUND_INPUTS
                except Exception as error:
                    place = traceback.extract_tb(error.__traceback__)[-1]
                    if (failure := (name, place.filename, place.lineno)) not in failures:
                        failures.add(failure)
                        print(f"{name}: {traceback.format_exc()}", flush=True)
            if time.monotonic() >= deadline:
                break
    print(f"{inputs:,} inputs, {accepted:,} accepted, {len(failures)} distinct failures")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
