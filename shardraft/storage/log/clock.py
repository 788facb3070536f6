"""The host's own monotonic time, which also runs while a machine is suspended."""

from __future__ import annotations

from typing import Final

from shardraft.platform.clock import now_ns

_NANOSECONDS: Final = now_ns
"""Compiled code finds a name of its own faster than another module's."""


def now_us() -> int:
    """Microseconds since boot; comparable within one machine's boot only, and never sent to another."""
    nanoseconds: int = _NANOSECONDS()
    return nanoseconds // 1000
