"""The index of watched ranges agrees with a linear search, and its lookups take logarithmic time."""

import random
from bisect import bisect_right

import pytest

from shardraft.host.watches.ranges import RangeIndex


@pytest.mark.parametrize("seed", range(5))
def test_the_index_agrees_with_a_linear_search(seed):
    rng, index, added = random.Random(seed), RangeIndex(), {}

    def some_keys():
        return sorted(bytes(rng.choices(b"\0ab\xff", k=rng.randrange(4))) for _ in range(rng.randrange(6)))

    for _ in range(500):
        owner = rng.randrange(40)
        if owner in added:
            index.remove(owner, added.pop(owner))
        else:
            index.add(owner, added.setdefault(owner, some_keys()))
        keys = some_keys()
        expected = {owner for owner, bounds in added.items() if any(bisect_right(bounds, key) & 1 for key in keys)}
        assert set(index.owners_of(keys)) == expected
    for owner, bounds in added.items():
        index.remove(owner, bounds)
    assert index.is_empty


class CountingKey(bytes):
    comparisons = 0

    def __lt__(self, other):
        self.comparisons += 1
        return bytes(self) < other


@pytest.mark.parametrize(
    "bounds_of",
    [lambda n: [b"%04d/" % n, b"%04d0" % n], lambda _: [b"5/", b"50"], lambda n: [b"5%04d" % n]],
    ids=["disjoint", "equal", "nested"],
)
def test_an_unwatched_key_is_compared_with_few_of_many_ranges(bounds_of):
    index = RangeIndex()
    for owner in range(4_000):
        index.add(owner, bounds_of(owner))
    for number in range(0, 4_000, 100):
        key = CountingKey(b"%04d-" % number)
        assert index.owners_of([key]) == []
        assert 0 < key.comparisons < 100
