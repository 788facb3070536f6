"""When a process counts as throttled. ``tests/sim/placement/test_throttling`` tests the handover in clusters."""

import pytest

from shardraft.host.throttling.detector import (
    CPU_PERCENT_MAX,
    GOOD_WINDOWS_MAX,
    LATE_US,
    RELAPSE_US,
    CpuUsage,
    ThrottlingDetector,
)

SECOND = 1_000_000


class Machine:
    """Runs a detector whose timer is late by ``delay_us``, in a process that uses ``percent`` of a core."""

    def __init__(self):
        self.now_us = self.cpu_us = self.faults = self.samples = 0
        self.detector = ThrottlingDetector(lambda: CpuUsage(self.cpu_us, self.faults), 0)

    def run(self, seconds, *, delay_us=100, percent=2, available_percent=100, faults=0, until=None):
        """Return the seconds until ``is_throttled`` equals ``until``, or None if it never does."""
        began_us = self.now_us
        while self.now_us < began_us + seconds * SECOND:
            is_spinning = self.detector.deadline_us <= self.now_us
            passed_us = 10_000 if is_spinning else self.detector.deadline_us + delay_us - self.now_us
            self.now_us += passed_us
            self.cpu_us += passed_us * (available_percent if is_spinning else percent) // 100
            self.faults += faults
            self.samples += 1
            self.detector.sample(self.now_us)
            if self.detector.is_throttled is until:
                return (self.now_us - began_us) / SECOND
        return None

    def throttle(self):
        assert self.run(25, delay_us=40_000, percent=10, available_percent=10, until=True) > 10


def test_the_delay_is_unknown_until_it_is_measured_and_a_punctual_process_rarely_wakes():
    machine = Machine()
    assert machine.detector.delay_us is None
    machine.run(60)
    assert machine.detector.delay_us == 100
    assert machine.samples <= 31


@pytest.mark.parametrize(
    ("conditions", "is_throttled"),
    [
        ({"delay_us": LATE_US}, True),
        ({"delay_us": LATE_US - 1}, False),
        ({"delay_us": 80_000, "percent": CPU_PERCENT_MAX - 1}, True),
        ({"delay_us": 80_000, "percent": CPU_PERCENT_MAX + 1}, False),
        ({"delay_us": 80_000, "faults": 5}, False),
    ],
)
def test_late_timers_mean_throttling_unless_the_process_is_busy_or_waits_for_pages(conditions, is_throttled):
    machine = Machine()
    assert (machine.run(60, until=True, **conditions) is not None) is is_throttled
    assert machine.detector.delay_us == conditions["delay_us"]


def test_pauses_and_short_throttling_do_not_count():
    machine = Machine()
    for _ in range(10):
        assert machine.run(1, delay_us=60 * SECOND, until=True) is None
        assert machine.run(5, until=True) is None
        assert machine.run(10, delay_us=40_000, until=True) is None
        assert machine.run(20, until=True) is None


def test_a_good_window_now_and_then_does_not_hide_throttling():
    machine = Machine()
    assert machine.run(9, delay_us=40_000, until=True) is None
    assert machine.run(3, until=True) is None
    assert machine.run(10, delay_us=40_000, until=True)


def test_a_process_that_only_stays_within_its_quota_has_not_recovered():
    machine = Machine()
    machine.throttle()
    assert machine.run(600, available_percent=12, until=False) is None
    assert machine.detector.delay_us == 40_000
    assert machine.run(15, available_percent=30, until=False)


def test_each_relapse_doubles_the_wait_up_to_a_limit_until_the_process_stays_well():
    machine, waits = Machine(), []
    for _ in range(7):
        machine.throttle()
        waits.append(machine.run(GOOD_WINDOWS_MAX * 4, until=False))
    assert [round(wait / waits[0]) for wait in waits[:3]] == [1, 2, 4]
    assert waits[-1] == pytest.approx(waits[-2], rel=0.05)
    machine.run(RELAPSE_US / SECOND)
    machine.throttle()
    assert machine.run(20, until=False)
