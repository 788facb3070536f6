"""Garbage collector settings for a process that creates few reference cycles."""

from __future__ import annotations

import gc
from typing import Final

_THRESHOLDS: Final = (50_000, 20, 100)
"""Reference counting frees nearly all objects of a turn, so frequent collections would only pause the process."""


def tune_collector() -> None:
    """Exclude the objects that exist at startup from garbage collection, and collect the rest less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
