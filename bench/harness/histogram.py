"""Latency histograms: HdrHistograms of microseconds with three significant digits, encoded as text."""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable

from hdrh.histogram import HdrHistogram

LATENCY_US_MAX = 60_000_000
"""Higher latencies are clamped to this value."""
_SIGNIFICANT_DIGITS = 3


def encode_latencies(latencies_ns: array[int]) -> str:
    """Return an encoded histogram of latencies in nanoseconds. Values below one microsecond are rounded up."""
    histogram = _empty()
    counts = Counter(min(max(1, nanoseconds // 1000), LATENCY_US_MAX) for nanoseconds in latencies_ns)
    for microseconds, count in counts.items():
        histogram.record_value(microseconds, count)
    return _text(histogram)


def merge(encoded: Iterable[str]) -> str:
    """Return the sum of encoded histograms. The empty string represents an empty histogram."""
    total = _empty()
    for text in encoded:
        if text:
            total.add(HdrHistogram.decode(text.encode()))
    return _text(total) if total.get_total_count() else ""


def percentiles_ms(encoded: str, wanted: Iterable[float]) -> tuple[float, ...] | None:
    """Return the latency in milliseconds at each ``wanted`` percentile, or None for an empty histogram."""
    if not encoded:
        return None
    histogram = HdrHistogram.decode(encoded.encode())
    if not histogram.get_total_count():
        return None
    return tuple(histogram.get_value_at_percentile(percentage) / 1000 for percentage in wanted)


def _empty() -> HdrHistogram:
    return HdrHistogram(1, LATENCY_US_MAX, _SIGNIFICANT_DIGITS)


def _text(histogram: HdrHistogram) -> str:
    encoded: bytes = histogram.encode()
    return encoded.decode()
