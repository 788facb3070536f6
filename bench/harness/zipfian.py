"""The Zipfian distribution with which YCSB chooses records: a few are hot, and most are cold."""

from __future__ import annotations

from itertools import accumulate
from random import Random

EXPONENT = 0.99


class Zipfian:
    """A seeded sequence of popularity ranks below ``count``, in which rank 0 is the most frequent.

    The ranks are generated in advance, so that sampling costs almost nothing during a measurement. The sequence repeats
    after ``drawn`` ranks.
    """

    def __init__(self, count: int, seed: int, drawn: int = 100_000) -> None:
        weights = list(accumulate((rank + 1) ** -EXPONENT for rank in range(count)))
        self._ranks = Random(seed).choices(range(count), cum_weights=weights, k=drawn)
        self._next = 0

    def rank(self) -> int:
        index = self._next
        self._next = index + 1 if index + 1 < len(self._ranks) else 0
        return self._ranks[index]
