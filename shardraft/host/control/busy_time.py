"""The *busy share* of a host: the part of the time for which its main loop is not waiting for work."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.host.splits.load import WINDOWS_MIN

SAMPLES_PER_WINDOW_MAX: Final = 64


@attrs.frozen(slots=True)
class LoopUsage:
    """Running totals at the time ``at_us``. The driver measures them, because the core has no clock."""

    at_us: int
    busy_us: int
    cpu_us: int
    """The CPU time of the main loop. Unlike ``busy_us``, it excludes waits for a core, the disk or another thread."""
    snapshot_chunks: int
    """The number of snapshot chunks that the host has sent or received."""


class BusyTime:
    """Keeps the driver's samples for the last ``WINDOWS_MIN`` load windows."""

    def __init__(self, window_us: int) -> None:
        self._window_us = window_us
        self._samples: list[LoopUsage] = []

    def record(self, usage: LoopUsage) -> None:
        samples = self._samples
        if not samples or usage.at_us - samples[-1].at_us > self._window_us // SAMPLES_PER_WINDOW_MAX:
            samples.append(usage)
            del samples[: -(WINDOWS_MIN * SAMPLES_PER_WINDOW_MAX + 1)]

    def busy_percent(self) -> int | None:
        """Return the busy share in the last window, or since the start if that is later. None if it is unknown."""
        if len(self._samples) < 2:
            return None
        edges = self._window_edges()
        last, first = edges[0], edges[1] if len(edges) > 1 else self._samples[0]
        return _percent(last.busy_us - first.busy_us, last.at_us - first.at_us)

    def sustained_percent(self) -> int:
        """Return the load that may justify a split: the lowest share of CPU time in the last ``WINDOWS_MIN`` windows.

        A split is permanent, so passing causes must not count. CPU time excludes the effect of other processes, and
        the result is 0 if a snapshot was transferred in those windows.
        """
        edges = self._window_edges()
        if len(edges) <= WINDOWS_MIN or edges[0].snapshot_chunks != edges[WINDOWS_MIN].snapshot_chunks:
            return 0
        windows = [(edges[index + 1], edges[index]) for index in range(WINDOWS_MIN)]
        return min([_percent(last.cpu_us - first.cpu_us, last.at_us - first.at_us) for first, last in windows])

    def _window_edges(self) -> list[LoopUsage]:
        """Return samples that are at least a window apart, beginning with the newest."""
        edges: list[LoopUsage] = []
        for sample in reversed(self._samples):
            if not edges or edges[-1].at_us - sample.at_us >= self._window_us:
                edges.append(sample)
        return edges


def _percent(part_us: int, whole_us: int) -> int:
    return min(100, 100 * part_us // whole_us)
