"""A flush pauses for as long as it works, within a budget of idle time. Snapshot work pauses if the loop is busy."""

from __future__ import annotations

import pytest

from shardraft.storage.pacing import PAUSE_SECONDS_MAX, SNAPSHOT_PAUSE_SECONDS_MAX, LoopPace, Pace


class Time:
    """A fake clock that advances only by ``sleep``, or when a test changes ``now``."""

    def __init__(self) -> None:
        self.now = 100.0
        self.slept: list[float] = []

    def clock(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.slept.append(round(seconds, 6))
        self.now += seconds


@pytest.fixture
def time() -> Time:
    return Time()


@pytest.fixture
def pace(time: Time) -> Pace:
    return Pace(time.clock, time.sleep)


def flush(pace: Pace, time: Time, *transactions: float) -> list[float]:
    """Simulate a flush whose transactions take the given numbers of seconds, and return its pauses."""
    time.slept.clear()
    pace.begin_flush()
    for seconds in transactions:
        pace.begin_transaction()
        time.now += seconds
    return list(time.slept)


def test_the_first_flush_does_not_pause(pace: Pace, time: Time) -> None:
    assert flush(pace, time, 0.01, 0.01, 0.01) == []


def test_a_pause_lasts_as_long_as_the_previous_transaction_up_to_the_limit(pace: Pace, time: Time) -> None:
    flush(pace, time, 0.01)
    time.now += 5
    assert flush(pace, time, 0.01, 0.003, 4 * PAUSE_SECONDS_MAX, 0.01) == [0.01, 0.003, PAUSE_SECONDS_MAX]


def test_the_pauses_of_a_flush_take_at_most_half_of_the_preceding_idle_time(pace: Pace, time: Time) -> None:
    flush(pace, time, 0.01, 0.01)
    time.now += 0.04
    # The previous flush began 0.06 s ago, and 0.01 s of that was recorded as work. The budget is half of 0.05 s.
    assert flush(pace, time, 0.01, 0.01, 0.01, 0.01, 0.01) == [0.01, 0.01, 0.005]


def test_flushes_that_follow_each_other_closely_do_not_pause(pace: Pace, time: Time) -> None:
    flush(pace, time, *[0.01] * 50)
    pauses = [sum(flush(pace, time, *[0.01] * 50)) for _ in range(5)]
    assert max(pauses) <= 0.01


def test_the_pace_is_saturated_while_work_exceeds_idle_time(pace: Pace, time: Time) -> None:
    assert not pace.is_saturated
    for idle_seconds, is_saturated in ((0.01, True), (1.0, False), (0.0, True)):
        flush(pace, time, *[0.1] * 5)
        time.now += idle_seconds
        pace.begin_flush()
        assert pace.is_saturated is is_saturated


@pytest.mark.parametrize(
    ("work", "loop", "pauses"),
    [(0.002, 0.0, []), (0.002, 0.001, [0.006]), (0.002, 1.0, [0.012]), (1.0, 1.0, [SNAPSHOT_PAUSE_SECONDS_MAX])],
)
def test_snapshot_work_pauses_in_proportion_to_the_load_of_the_main_loop(
    work: float, loop: float, pauses: list[float]
) -> None:
    slept: list[float] = []
    LoopPace(lambda: work, lambda: loop, slept.append).yield_to_loop()
    assert slept == pytest.approx(pauses)
