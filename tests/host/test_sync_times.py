"""When a disk counts as slow. ``tests/admin/test_slowness_health`` tests the findings of complete clusters."""

import pytest

from shardraft.host.disk.sync_times import SLOW_FOR_US, SLOW_SYNC_US, SYNC_MEMORY_US, WORKING_SYNC_US_MAX, SyncTimes

SECOND = 1_000_000


def synced(*durations_us, every_us=SECOND):
    """Return the ``SyncTimes`` after these syncs, and the time of the last."""
    times = SyncTimes()
    for number, took_us in enumerate(durations_us):
        times.record(took_us, number * every_us)
    return times, (len(durations_us) - 1) * every_us


@pytest.mark.parametrize(
    ("durations_us", "is_slow"),
    [
        ([SLOW_SYNC_US] * (SLOW_FOR_US // SECOND + 1), 1),
        ([SLOW_SYNC_US] * (SLOW_FOR_US // SECOND), 0),
        ([SLOW_SYNC_US - 1] * 30, 0),
        ([SECOND, SECOND, SECOND, 500] * 5, 1),
        ([500, 500, 500, SECOND] * 5, 0),
        ([SECOND] * 20 + [500] * 3, 0),
    ],
)
def test_a_disk_is_slow_while_most_syncs_have_been_slow_for_a_while(durations_us, is_slow):
    times, now_us = synced(*durations_us)
    assert times.gauges(0, now_us)["disk_slow"] == is_slow


def test_the_syncs_that_one_pause_delayed_raise_no_warning():
    times, now_us = synced(*[20 * SECOND] * 4, every_us=10)
    times.record(500, now_us + 2 * SLOW_FOR_US)
    assert times.gauges(0, now_us + 2 * SLOW_FOR_US)["disk_slow"] == 0


def test_two_slow_syncs_of_a_nearly_idle_host_raise_no_warning():
    times, now_us = synced(SECOND, 500, SECOND, every_us=SLOW_FOR_US)
    assert times.gauges(0, now_us)["disk_slow"] == 0


def test_a_late_main_loop_does_not_blame_the_disk():
    times, now_us = synced(*[190_000] * 20)
    assert times.gauges(0, now_us) == {"disk_slow": 1, "process_recent_sync_us": 190_000}
    assert times.gauges(40_000, now_us)["disk_slow"] == 0


def test_the_sync_time_is_unknown_without_recent_syncs():
    assert SyncTimes().gauges(0, 0) == {}
    times, now_us = synced(*[SECOND] * 20)
    assert times.gauges(0, now_us + SYNC_MEMORY_US) == {}
    assert times.allowance_us(3, now_us + SYNC_MEMORY_US) == 0
    assert times.exceed(SECOND - 1, now_us)
    assert not times.exceed(SECOND - 1, now_us + SYNC_MEMORY_US)


@pytest.mark.parametrize(
    ("took_us", "allowance_us"),
    [(500, 0), (WORKING_SYNC_US_MAX, 3 * WORKING_SYNC_US_MAX), (WORKING_SYNC_US_MAX + 1, 0)],
)
def test_only_a_slow_disk_that_works_gets_an_allowance(took_us, allowance_us):
    times, now_us = synced(took_us)
    assert times.allowance_us(3, now_us) == allowance_us
