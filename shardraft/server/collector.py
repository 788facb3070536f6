"""Garbage collection for a process that creates few reference cycles, and must not pause for long.

Python collects when the number of objects has grown, which is in the middle of the turns that are longest anyway. It
then also visits all objects that were replaced since the last collection. So a host collects between its turns.
"""

from __future__ import annotations

import gc
from typing import Final

_THRESHOLDS: Final = (50_000, 1, 1_000)
"""Reference counting frees nearly all objects of a turn, so automatic collections only limit a sudden growth."""
YOUNG_COLLECTIONS_MAX: Final = 600
"""After this many collections of young objects, all objects are visited. That takes about 50 ms with 1,024 shards."""


def tune_collector() -> None:
    """Exclude the objects that exist at startup from garbage collection, and collect the rest less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)


def collect_garbage() -> None:
    """Collect the young objects, or occasionally all. Call this about once a second."""
    gc.collect(1 if gc.get_count()[2] < YOUNG_COLLECTIONS_MAX else 2)
