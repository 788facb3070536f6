"""A flush pauses for as long as it works, within a budget of time. Snapshot work pauses if the loop is busy."""

from __future__ import annotations

import pytest

from shardraft.host.disk.flushing import NEARLY_FULL_PERCENT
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


def test_work_and_pauses_take_at_most_half_of_the_time_between_flushes(pace: Pace, time: Time) -> None:
    flush(pace, time, 0.01, 0.01)
    time.now += 0.04
    # The previous flush began 0.06 s ago, and 0.01 s of that was recorded as work. That leaves 0.02 s for pauses.
    assert flush(pace, time, 0.01, 0.005, 0.01, 0.01, 0.01) == [0.01, 0.005, 0.005]


@pytest.mark.parametrize("fill_seconds", [0.2, 0.5, 0.8, 1.2, 1.6, 4.0])
def test_pauses_do_not_slow_a_loader_whose_replies_wait_for_the_flush(
    pace: Pace, time: Time, fill_seconds: float
) -> None:
    """The loader fills a buffer in ``fill_seconds``, but stops while a flush lasts and the buffers are nearly full."""
    until_delayed = fill_seconds * (NEARLY_FULL_PERCENT - 100) / 100
    for _ in range(10):
        paused = sum(flush(pace, time, *[0.01] * 50))
        time.now += fill_seconds - min(0.5 + paused, until_delayed)
    # The last transaction does not count as work, and the resulting delay lengthens the next interval.
    assert paused <= max(0, until_delayed - 0.5) + 0.03
    assert paused > 0 or until_delayed < 0.5


def test_flushes_that_follow_each_other_closely_do_not_pause(pace: Pace, time: Time) -> None:
    flush(pace, time, *[0.01] * 50)
    pauses = [sum(flush(pace, time, *[0.01] * 50)) for _ in range(5)]
    assert not any(pauses)


def test_the_pace_is_saturated_while_work_exceeds_idle_time(pace: Pace, time: Time) -> None:
    assert not pace.is_saturated
    for idle_seconds, is_saturated in ((0.01, True), (1.0, False), (0.0, True)):
        flush(pace, time, *[0.1] * 5)
        time.now += idle_seconds
        pace.begin_flush()
        assert pace.is_saturated is is_saturated


@pytest.mark.parametrize(
    ("work", "loop", "pauses"),
    [(0.002, 0.0, []), (0.002, 0.001, [0.004]), (0.002, 1.0, [0.008]), (1.0, 1.0, [SNAPSHOT_PAUSE_SECONDS_MAX])],
)
def test_snapshot_work_pauses_in_proportion_to_the_load_of_the_main_loop(
    work: float, loop: float, pauses: list[float]
) -> None:
    slept: list[float] = []
    LoopPace(lambda: work, lambda: loop, slept.append).yield_to_loop()
    assert slept == pytest.approx(pauses)


def test_the_work_of_the_main_loop_during_a_pause_does_not_lengthen_the_next():
    own = loop = 0.0
    slept = []

    def sleep(seconds):
        nonlocal loop
        loop += seconds / 4
        slept.append(seconds)

    pace = LoopPace(lambda: own, lambda: loop, sleep)
    for _ in range(5):
        own, loop = own + 0.004, loop + 0.001
        pace.yield_to_loop()
    assert slept == pytest.approx([0.004] * 5)
