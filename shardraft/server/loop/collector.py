"""Garbage collection for a process that creates few reference cycles, and must not pause for long."""

from __future__ import annotations

import gc
from typing import Final

_THRESHOLDS: Final = (10_000, 1, 100)
"""Reference counting frees nearly all objects of a turn, so frequent collections would only pause the process."""
_POLLED_THRESHOLDS: Final = (50_000, 1, 1_000)
"""With a ``Collector``, automatic collections only limit a sudden growth."""
YOUNG_COLLECTIONS_MAX: Final = 600
"""After this many collections of young objects, all objects are visited. That takes about 50 ms with 1,024 shards."""


def tune_collector() -> None:
    """Exclude the objects that exist at startup from garbage collection, and collect the rest less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)


class Collector:
    """Collects garbage between a host's turns. Call ``poll`` about once a second.

    Python itself collects when the number of objects has grown, which is in the middle of the turns that are longest
    anyway. It then also visits all objects that were replaced since the last collection.
    """

    def __init__(self) -> None:
        self._young_collections = 0
        gc.set_threshold(*_POLLED_THRESHOLDS)

    def poll(self) -> None:
        """Collect the young objects, or occasionally all."""
        is_full = self._young_collections == YOUNG_COLLECTIONS_MAX
        self._young_collections = 0 if is_full else self._young_collections + 1
        gc.collect(2 if is_full else 1)
