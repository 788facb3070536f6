"""Compile both packages into a directory: ``python -m compiling build/compiled [--scratch build/compiling]``."""

from __future__ import annotations

import argparse
import gc
import time
from pathlib import Path

from compiling.toolchain import why_unusable
from compiling.tree import bring_up_to_date, is_up_to_date

ROOT = Path(__file__).resolve().parent.parent


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m compiling", description="Both packages, compiled with mypyc.")
    parser.add_argument("into", type=Path, help="where they go; what is there is removed")
    parser.add_argument("--scratch", type=Path, default=ROOT / "build" / "compiling", help="kept for the next run")
    parser.add_argument("--for-wheel", action="store_true", help="leave the simulator as plain Python")
    given = parser.parse_args()
    gc.set_threshold(200_000)  # Collect rarely: the syntax trees are millions of objects without cycles.
    begun = time.perf_counter()
    if reason := why_unusable():
        parser.error(f"{reason} (on Debian: apt-get install gcc python3-dev)")
    into = given.into.resolve()
    if not is_up_to_date(ROOT, into, given.for_wheel):
        print("compiling what changed since the last time; this can take a few minutes", flush=True)
    bring_up_to_date(ROOT, into, given.scratch.resolve(), given.for_wheel)
    print(f"{len(list(into.rglob('*.so')))} compiled modules in {given.into}, in {time.perf_counter() - begun:.0f} s")


if __name__ == "__main__":
    main()
