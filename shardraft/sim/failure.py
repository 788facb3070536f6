"""The exception that a simulation raises when a guarantee is violated."""

from __future__ import annotations

from typing import Final

TRAIL_LINES: Final = 40
"""The number of recent world events that a failure message includes."""


class SimulationFailure(AssertionError):
    """A guarantee was violated in a simulation, or the code under test raised an exception.

    ``reason`` describes the violation, and ``time_us`` is its world time. ``replay`` is the command that reproduces it,
    or "" until the world has added that. ``trail`` lists the most recent world events.
    """

    def __init__(self, reason: str, *, time_us: int = 0, replay: str = "", trail: tuple[str, ...] = ()) -> None:
        lines = [f"at {time_us / 1e6:.6f} s: {reason}" if time_us else reason]
        if replay:
            lines.append(f"replay with: {replay}")
        lines.extend(trail)
        super().__init__("\n".join(lines))
        self.reason = reason
        self.time_us = time_us
        self.replay = replay
        self.trail = trail
