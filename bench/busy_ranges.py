"""How long a change of a busy range takes in many distant shards, in the simulator: ``python -m bench.busy_ranges``.

Three clients repeat each rival's change. The times are simulated, so they depend on the seed but not on the machine.
"""

from __future__ import annotations

import argparse

from bench.harness.saved import Cell, Figure, save_table
from tests.sim.fairness_scenarios import Contest

ROUND_TRIP_MS = 50
ROWS = (
    ("scanning_writer", ("scanning_reader", "scattered_put")),
    ("scanning_reader", ("scanning_writer", "scattered_put")),
    ("scattered_put", ("scanning_writer", "scanning_reader")),
    ("scanning_writer", ("wide_batch",)),
)
"""The measured change and its rivals, as methods of ``Contest``."""
LABELS = {
    "scanning_writer": "a writer that scans",
    "scanning_reader": "a reader that scans",
    "scattered_put": "a put",
    "wide_batch": "a batch in several shards",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shards", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3, help="the number of seeds (default: %(default)s)")
    options = parser.parse_args()
    print(f"simulated seconds; three hosts, {options.shards} shards, round trips of {ROUND_TRIP_MS} ms")
    rows: list[list[Cell]] = []
    for source, rivals in ROWS:
        seconds = [Contest(seed, options.shards, ROUND_TRIP_MS).check(source, rivals) for seed in range(options.rounds)]
        label = f"{LABELS[source]}, beside {' and '.join(LABELS[rival] for rival in rivals)}"
        rows.append([label, Figure.of(seconds, ".1f")])
        print(*rows[-1], sep=": ", flush=True)
    save_table("busy-ranges", ["change", "simulated seconds"], rows)


if __name__ == "__main__":
    main()
