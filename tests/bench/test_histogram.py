"""Encoding and merging of latency histograms, and their percentiles."""

from __future__ import annotations

from array import array

import pytest

from bench.harness.histogram import LATENCY_US_MAX, encode_latencies, merge, percentiles_ms


def test_percentiles_of_a_thousand_latencies_are_exact_to_three_digits() -> None:
    latencies = array("q", [1_000_000 * number for number in range(1, 1001)])  # 1 ms to 1 s
    assert percentiles_ms(encode_latencies(latencies), [50, 99, 99.9]) == pytest.approx((500, 990, 999), rel=1e-3)


def test_merged_histograms_equal_one_histogram_of_all_latencies() -> None:
    low, high = array("q", [1_000_000] * 90), array("q", [50_000_000] * 10)
    merged = merge([encode_latencies(low), "", encode_latencies(high)])
    assert percentiles_ms(merged, [50, 90, 91]) == percentiles_ms(encode_latencies(low + high), [50, 90, 91])


def test_latencies_outside_the_range_are_clamped() -> None:
    encoded = encode_latencies(array("q", [1, 10**12]))
    assert percentiles_ms(encoded, [50, 100]) == pytest.approx((0.001, LATENCY_US_MAX / 1000), rel=1e-3)


def test_an_empty_histogram_has_no_percentiles() -> None:
    assert percentiles_ms("", [50]) is None
    assert percentiles_ms(encode_latencies(array("q")), [50]) is None
    assert merge([]) == ""
