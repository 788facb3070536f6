"""The calculation of free disk space."""

import re
from random import Random

import attrs

from shardraft.config import Limits
from shardraft.host.disk.free_space import FreeSpace
from shardraft.host.turn import DiskUsage

MIB = 1 << 20
LIMITS = Limits()


def random_spaces():
    random = Random(1)
    for _ in range(1000):
        sizes = [random.randrange(random.choice((1, 100 * MIB, 500 * MIB, 5000 * MIB))) for _ in range(5)]
        yield FreeSpace(DiskUsage(*sizes), LIMITS)


def test_the_writes_that_free_space_stop_last():
    for space in random_spaces():
        assert space.for_puts() <= space.for_puts(is_learner=True) < space.for_deletes()
        assert space.for_deletes() < space.for_following() < space.for_state_file()
        assert space.unflushed_put_bytes_max() <= space.unflushed_bytes_max() // 2


def test_a_full_write_buffer_can_be_flushed_while_entries_are_accepted():
    for space in random_spaces():
        assert space.for_following() < 0 or 2 * space.buffer_bytes_max() < space.flush_bytes_max()


def test_adding_the_named_amount_ends_the_shortage():
    for space in random_spaces():
        added_mib = int(re.search(r"add ([\d,]+) MiB", space.shortage(False, 0))[1].replace(",", ""))
        usage = attrs.evolve(space.usage, disk_bytes=space.usage.disk_bytes + added_mib * MIB)
        assert FreeSpace(usage, LIMITS).for_puts(was_low=True) >= 0


def test_a_shortage_advises_shrink_only_if_the_copy_of_the_state_fits():
    fits, too_large = (FreeSpace(DiskUsage(54 * MIB, 570 * MIB, data * MIB), LIMITS) for data in (54, 55))
    assert "`shardraft shrink`" in fits.shortage(False, 0)
    assert "shrink" not in too_large.shortage(False, 0)
    assert "may be unable to use)" in too_large.shortage(False, 0)


def test_unmerged_runs_count_as_data():
    space = FreeSpace(DiskUsage(600 * MIB, 10 * MIB, 400 * MIB, merge_bytes=300 * MIB, size_bytes=1024 * MIB), LIMITS)
    assert space.for_puts() == 54 * MIB
    assert [size // MIB for size in space.gauges(is_learner=False).values()] == [700, 754, 1024]


def test_puts_resume_in_an_emptied_file_that_had_grown_into_the_reserve():
    assert FreeSpace(DiskUsage(100 * MIB, 300 * MIB, 600 * MIB), LIMITS).for_puts() < 0
    assert FreeSpace(DiskUsage(100 * MIB, 900 * MIB), LIMITS).for_puts(was_low=True) > 0
    assert FreeSpace(DiskUsage(100 * MIB, processes=2, siblings_bytes=900 * MIB), LIMITS).for_puts(was_low=True) > 0


def test_processes_divide_the_room_for_unflushed_entries():
    alone, shared = (FreeSpace(DiskUsage(1024 * MIB, processes=count), LIMITS) for count in (1, 4))
    assert alone.unflushed_bytes_max() == 4 * shared.unflushed_bytes_max()


def left_bytes(space):
    gauges = space.gauges(is_learner=False)
    return gauges["disk_limit_bytes"] - gauges["disk_data_bytes"]


def test_the_gauges_show_little_room_before_puts_are_refused():
    for space in random_spaces():
        if 0 <= space.for_puts() < 32 * MIB:
            assert left_bytes(space) <= space.for_puts() + space.usage.log_bytes


def test_the_gauges_count_the_free_pages_of_a_file_that_had_filled_the_disk():
    assert left_bytes(FreeSpace(DiskUsage(150 * MIB, 850 * MIB), LIMITS)) == 744 * MIB


def test_the_free_pages_of_siblings_let_puts_resume_but_are_not_reported_as_free():
    space = FreeSpace(DiskUsage(200 * MIB, 10 * MIB, processes=2, siblings_bytes=900 * MIB), LIMITS)
    assert space.for_puts() > 0
    assert space.free_bytes == 210 * MIB
