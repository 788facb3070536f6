"""Garbage collector settings for a process that creates few reference cycles."""

from __future__ import annotations

import gc
from typing import Final

_THRESHOLDS: Final = (10_000, 1, 100)
"""Reference counting frees nearly all objects of a turn, so frequent collections would only pause the process.

But Python counts only the growth in objects, and visits all that were replaced too. With higher thresholds, each
collection would visit nearly every object of a host with many shards.
"""


def tune_collector() -> None:
    """Exclude the objects that exist at startup from garbage collection, and collect the rest less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
