"""The archiver's pure decisions: eras, retention, and the schedules of segments, bases and scrubs."""

import pytest

from shardraft.archive import schedule
from shardraft.archive.eras import (
    AGREEMENT_US_MAX,
    FIRST_ERAS,
    STEP_US_MAX,
    ClockGain,
    Era,
    jump_while_stopped,
    trusted_eras,
)
from shardraft.archive.retention import INFERRED_KEEP_US_MIN, KEEP_US_DEFAULT, inferred_keep_us, sufficient_bases
from shardraft.archive.schedule import IDLE_INTERVAL_US, Backlog, JobSchedule
from shardraft.archive.segments import DAY_US, HOUR_US, Base, Page, Position, Segment
from shardraft.archiving import integrity
from shardraft.raft.entry import EntryKind, encode_entry
from tests.archive.scripted import LIMITS

SECOND_US = 1_000_000


def base_at(date_us, eras=FIRST_ERAS):
    return Base(b"", b"", date_us, date_us, LIMITS, {}, b"", eras)


def eras_with(*skews_us):
    """Each era begins a true day after the previous one."""
    return tuple(Era(number, number * DAY_US + skew_us, skew_us) for number, skew_us in enumerate(skews_us))


@pytest.mark.parametrize(
    ("skews_us", "errors_us"),
    [
        ((0, HOUR_US), {0: HOUR_US, 1: 0}),
        ((0, HOUR_US, 0), {0: 0, 2: 0}),
        ((0, HOUR_US, 0, HOUR_US, 0), {0: 0, 2: 0, 4: 0}),
        ((0, AGREEMENT_US_MAX, 0), {0: 0, 1: AGREEMENT_US_MAX, 2: 0}),
        ((0, AGREEMENT_US_MAX + 1, 0), {0: 0, 2: 0}),
    ],
)
def test_an_era_is_refused_if_the_clock_has_returned_from_it(skews_us, errors_us):
    assert {number: trust.error_us for number, trust in trusted_eras(eras_with(*skews_us)).items()} == errors_us


def test_an_era_ends_where_a_later_trusted_one_begins():
    assert trusted_eras(eras_with(0, -HOUR_US))[0].end_us == DAY_US - HOUR_US - 1
    assert trusted_eras(eras_with(0, -HOUR_US, 0))[0].end_us == 2 * DAY_US - 1


@pytest.mark.parametrize(
    ("skews_us", "gain", "jump_us"),
    [
        ((0,), ClockGain(-STEP_US_MAX, 0), 0),
        ((0,), ClockGain(-STEP_US_MAX - 1, 0), -STEP_US_MAX - 1),
        ((0,), ClockGain(HOUR_US, HOUR_US), HOUR_US),
        ((0,), ClockGain(HOUR_US, 0), 0),
        ((0, -HOUR_US), ClockGain(2 * HOUR_US, 0), HOUR_US),
        ((0, -HOUR_US), ClockGain(HOUR_US // 2, 0), 0),
    ],
)
def test_a_jump_is_told_from_an_outage(skews_us, gain, jump_us):
    eras = eras_with(*skews_us)
    assert jump_while_stopped(eras, eras[-1].start_us, eras[-1].start_us, gain) == jump_us


def test_an_archive_without_a_recorded_retention_keeps_its_span():
    bases = [base_at(day * DAY_US) for day in range(31)]
    keep_us = inferred_keep_us(bases, 30 * DAY_US)
    assert sufficient_bases(bases, (Era(),), 30 * DAY_US, keep_us) == bases[:1]
    bases += [base_at(31 * DAY_US), base_at(32 * DAY_US)]
    assert sufficient_bases(bases, (Era(),), 32 * DAY_US, keep_us)[0] == bases[2]
    assert inferred_keep_us(bases[:1], HOUR_US) == KEEP_US_DEFAULT
    assert inferred_keep_us([base_at(0), base_at(1)], 2) == INFERRED_KEEP_US_MIN


def test_a_jump_does_not_age_the_bases():
    eras = (Era(), Era(1, 400 * DAY_US + 10, 400 * DAY_US))
    assert sufficient_bases([base_at(0), base_at(eras[1].start_us, eras)], eras, 400 * DAY_US + 20, HOUR_US) == []


def test_the_delay_between_failing_bases_doubles_up_to_its_limit():
    jobs = JobSchedule(7 * DAY_US, once=False)
    starts = [second for second in range(2300) if jobs.starts_base(second * SECOND_US, 0, None)]
    assert starts[:4] == [0, 1, 3, 7]
    assert (starts[-1] - starts[-2]) * SECOND_US == schedule.BASE_DELAY_US_MAX


@pytest.mark.parametrize(("keep_us", "interval_us"), [(7 * DAY_US, DAY_US), (HOUR_US, HOUR_US)])
def test_a_base_is_taken_each_day_or_once_per_retention(keep_us, interval_us):
    jobs = JobSchedule(keep_us, once=False)
    assert [jobs.starts_base(0, date_us, base_at(0)) for date_us in (interval_us - 1, interval_us)] == [False, True]


def round_with(index, kind, gap_index=0):
    page = Page(1, index, index, 0, 0, 0, encode_entry(1, index, 1, kind, 0, b"").encoded)
    return Segment((Position(1, index, index, gap_index=gap_index),), (page,))


def test_entries_that_change_no_key_wait_for_a_minute_or_for_a_change():
    backlog = Backlog()
    backlog.add(round_with(1, EntryKind.NOOP))
    assert backlog.is_due(0)
    backlog.pop_stored(0)
    backlog.add(round_with(2, EntryKind.NOOP))
    assert [backlog.is_due(now_us) for now_us in (IDLE_INTERVAL_US - 1, IDLE_INTERVAL_US)] == [False, True]
    backlog.add(round_with(3, EntryKind.BATCH))
    assert backlog.is_due(0)
    backlog.add(round_with(9, EntryKind.NOOP, gap_index=8))
    assert [[page.first for page in segment.pages] for segment in backlog.segments] == [[2, 3], [9]]


@pytest.mark.parametrize(
    ("total_bytes", "rate"),
    [
        (1 << 30, schedule.SCRUB_BYTES_PER_SECOND_MIN),
        (7200 * (8 << 20), 8 << 20),
        (1 << 40, schedule.SCRUB_BYTES_PER_SECOND_MAX),
    ],
)
def test_a_scrub_takes_two_hours_at_a_limited_rate(total_bytes, rate):
    assert schedule.scrub_bytes_per_second(total_bytes) == rate


def test_a_scrub_keeps_its_rate_however_often_it_is_called(tmp_path, monkeypatch):
    steps = []
    monkeypatch.setattr(integrity, "_verify", lambda path: (steps.append(1) or 1 << 18 for _ in range(1000)))
    (tmp_path / "file").touch()
    current = integrity.CurrentFiles()
    current.add(tmp_path / "file")
    for now_us in (*range(0, 10 * SECOND_US + 1, 10_000), HOUR_US):
        assert current.find_problem(now_us, scrubs=True) is None
    assert len(steps) << 18 == 11 * schedule.SCRUB_BYTES_PER_SECOND_MIN
