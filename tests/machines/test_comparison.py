"""The comparison of an application's state with its restored copy."""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from threading import Lock

import pytest

from shardraft_router.core.machines.comparison import Comparison
from tests.machines.simulated import EVERY_TYPE


class Job:
    def __init__(self, done=False):
        self.done = done


@dataclass(frozen=True, slots=True)
class Price:
    amount: Decimal


JOB, PRICE, CYCLE = Job(), Price(Decimal(1)), []
CYCLE.append(CYCLE)
RICH = [EVERY_TYPE, deque([JOB], 3), {JOB: PRICE}, {JOB}, CYCLE, Counter("aab"), datetime.now(UTC), Random(1)]


def difference(original, restored):
    return Comparison(object(), object()).difference(original, restored)


@pytest.mark.parametrize(
    ("original", "restored"),
    [
        (RICH, deepcopy(RICH)),
        (float("nan"), float("nan")),
        ({1: 1, 2: 2}, {2: 2, 1: 1}),
        ([PRICE, PRICE], [Price(Decimal(1)), Price(Decimal(1))]),
        ([Lock(), defaultdict(lambda: 0, a=1)], [Lock(), defaultdict(lambda: 0, a=1)]),
    ],
)
def test_a_faithful_copy_has_no_difference(original, restored):
    assert difference(original, restored) == ""


@pytest.mark.parametrize(
    ("original", "restored", "message"),
    [
        ([JOB, JOB], [Job(), Job()], "restored as two"),
        ([[], []], [[]] * 2, "two as one"),
        ([Job(done=True)], [Job()], "another value"),
        (defaultdict(int), {}, "defaultdict is restored as dict"),
        (deque([1], 5), deque([1]), "other contents"),
        (OrderedDict(a=1, b=1), OrderedDict(b=1, a=1), "another value"),
        ({1: 0}, {"1": 0}, "int is restored as str"),
        ({1, 2}, {1, 3}, "other contents"),
        (Price(Decimal("1.10")), Price(Decimal("1.1")), "another value"),
        (Random(1), Random(2), "another value"),
    ],
)
def test_lost_state_is_found(original, restored, message):
    assert message in difference(original, restored)


def test_deep_nesting_does_not_overflow_the_stack():
    original, restored = [], []
    for _ in range(2000):
        original, restored = [original], [restored]
    assert difference(original, restored) == ""


@dataclass(slots=True)
class Slotted:
    done: object


@pytest.mark.parametrize(
    "record", [Job, Slotted, Price, lambda value: {"a": 0, "b": value}, lambda value: deque([value])]
)
@pytest.mark.parametrize(
    ("last", "message"), [([1], ""), ([True], "as bool"), ([2], "another value"), (None, "as one")]
)
def test_one_difference_among_many_records_is_found(record, last, message):
    values = [[1] for _ in range(9)]
    found = difference([record([1]) for _ in range(10)], list(map(record, [*values, last or values[0]])))
    assert message in found
    assert bool(found) == bool(message)


@pytest.mark.parametrize("record", [Job, Slotted])
def test_ordinary_records_need_no_python_call_each(record):
    original, calls, before = {str(number): record([number]) for number in range(1000)}, [], sys.getprofile()
    restored = deepcopy(original)
    sys.setprofile(lambda frame, event, _: calls.append(event))
    try:
        assert difference(original, restored) == ""
    finally:
        sys.setprofile(before)
    assert calls.count("call") < len(original)
