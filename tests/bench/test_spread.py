"""A printed figure shows the range of its rounds."""

from bench.harness.spread import spread


def test_only_several_rounds_have_a_range():
    assert spread([9_000, 1_000, 2_000], ",.0f") == "2,000 (1,000 to 9,000)"
    assert spread([1.5], ".1f") == "1.5"
