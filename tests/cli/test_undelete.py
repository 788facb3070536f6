"""``revert --undelete`` and ``--before``, and reading an archive in which only some shards are complete."""

import json
from functools import partial

import attrs
import pytest

from shardraft.archive.eras import Era
from shardraft.archive.segments import HOUR_US, Segment
from shardraft.archiving import dates, files
from shardraft.archiving.deletions import Burst, bursts_of
from shardraft.bulk.reverting import Revert
from shardraft.cli.common.times import format_time
from shardraft.cli.main import run
from shardraft.cli.undeleting import BURSTS_SHOWN_MAX, END_AGE_US_MAX
from shardraft.kv.commands import ADD, DELETE, KEEP, PUT_EXPIRING, with_ttl
from shardraft.kv.counters import ADD_VALUE
from shardraft.kv.expiries import EXPIRY_BUDGET
from shardraft.kv.transactions.encoding import POSITION_BITS
from shardraft.kv.transactions.steps import Apply, Begin, Commit, Prepare, part_to_apply, part_to_prepare
from shardraft.raft.entry import EntryKind
from shardraft.shards.keyspace import Partitioning
from shardraft.storage.backup_file import read_backup
from shardraft.wire.client import CapnpBatchCodec
from tests.archive.scripted import CLUSTER_ID, FOUNDING_ID, ScriptedArchive, date
from tests.archive.test_replay import transfer
from tests.cli.test_revert import answer, hosts, records, router, shardraft  # noqa: F401

# ruff: noqa: F811


def time_of(seconds):
    return format_time(date(seconds))


@pytest.fixture
def archive(tmp_path, request, monkeypatch):
    monkeypatch.setattr(dates, "wall_us", lambda: date(1000))
    return ScriptedArchive(tmp_path / "archive", getattr(request, "param", Partitioning.HASH))


@pytest.fixture
def undelete(shardraft):
    def output_of(since, *options, code=0):
        words = "revert", "--prefix=", "--from=archive", "--undelete", f"--since={time_of(since)}"
        return shardraft(*words, *options, code=code)

    return output_of


def script(archive, changes):
    """Log ``changes``, which map each key to its values by second."""
    for second, key, value in sorted((at, name, each) for name in changes for at, each in changes[name].items()):
        archive.write(second, key, value)


@pytest.mark.parametrize("archive", Partitioning, indirect=True)
def test_dates_select_the_deletions_and_never_the_values(archive, router, undelete):
    changes = {
        b"deleted too early": {1: b"1", 9: None},
        b"deleted too late": {1: b"1", 21: None},
        b"written in the period": {1: b"1", 11: b"2", 20: None},
        b"deleted twice": {1: b"1", 10: None, 25: b"2", 26: None},
        b"deleted after the end": {1: b"1", 12: None, 25: b"2"},
        b"exists again": {1: b"1", 12: None},
        b"never existed": {12: None},
        b"\xff empty": {1: b"", 12: None},
    }
    script(archive, changes)
    archive.split_at(27, b"deleted after the end")
    archive.end_round(30)
    archive.add_base(15)
    router.put(b"exists again", b"new")
    notes = undelete(10, f"--until={time_of(20)}", "--yes").err
    expected = dict.fromkeys([b"written in the period", b"deleted twice", b"deleted after the end"], b"2")
    assert dict(router.scan()) == expected | {b"exists again": b"new", b"\xff empty": b""}
    assert "keep their present values; check each with shardraft history (1): exists again\n" in notes
    assert f"the archive ends at {time_of(30)}" in notes
    assert f"give --since {time_of(10)} --until {time_of(20)}" in notes


def test_expired_keys_stay_absent_and_ttls_keep_running(archive, router, undelete, monkeypatch):
    monkeypatch.setattr("shardraft.cli.revert.Revert", partial(Revert, clock=lambda: date(1000) / 1e6))
    for key, seconds in ((b"long", 5000), (b"overdue", 500), (b"renewed", 500), (b"expired", 1), (b"again", 5000)):
        archive.write(1, key, with_ttl(seconds * 1000, b"1"), kinds=bytes([PUT_EXPIRING]))
    archive.write(2, b"renewed", with_ttl(9_000_000), kinds=bytes([KEEP]))
    archive.write(2, b"long", ADD_VALUE.pack(0, 1), kinds=bytes([ADD]))
    for key in (b"long", b"overdue", b"renewed", b"again"):
        archive.write(3, key, None)
    archive.write(4, b"again", with_ttl(1, b"2"), kinds=bytes([PUT_EXPIRING]))
    batch = archive.batch({b"one entry": b""})
    batch = attrs.evolve(batch, kinds=bytes([PUT_EXPIRING, DELETE]), keys=[*batch.keys] * 2)
    payload = CapnpBatchCodec().encode_batch(attrs.evolve(batch, values=[with_ttl(3_000_000, b"3"), b""]))
    archive.append(4, archive.shard_of(b"one entry"), EntryKind.BATCH, payload)
    for shard in (1, 2):
        archive.append(5, shard, EntryKind.KEY_EXPIRY, EXPIRY_BUDGET.pack(10, 1000))
    archive.end_round(6)
    assert "has run out (1): overdue" in undelete(0, "--yes").err
    found = {item.key: (item.value, round(item.ttl_seconds, -3)) for item in router.scan().items()}
    assert found == {b"long": (b"2", 4000), b"renewed": (b"1", 8000), b"one entry": (b"3", 2000)}


def test_the_deletions_of_a_transaction_are_undone(archive, router, undelete):
    keys = [archive.key_in(1), archive.key_in(2)]
    script(archive, {key: {1: key} for key in keys})
    batch = archive.batch(dict.fromkeys(keys), atomic=True)
    number = archive.step(2, 1, Begin(batch, [1, 2])) << POSITION_BITS
    archive.step(2, 2, Prepare(1, number, part_to_prepare(batch, [1])))
    archive.step(3, 1, Commit(number, part_to_apply(batch, [0])))
    archive.step(3, 2, Apply(1, number, part_to_apply(batch, [1])))
    archive.end_round(4)
    undelete(2, "--yes")
    assert dict(router.scan()) == {key: key for key in keys}


@pytest.mark.slow
def test_the_accident_stands_out_from_steady_and_from_scattered_deletions(archive, router, undelete):
    seconds = [*range(2, 20), *(10.5 + number / 100 for number in range(90)), *range(30, 30 + 5 * BURSTS_SHOWN_MAX, 5)]
    script(archive, {b"%03d" % number: {1: b"", second: None} for number, second in enumerate(seconds)})
    archive.end_round(200)
    notes = undelete(-5, "--dry-run").err
    assert f"deleted from {time_of(10.5)} to {time_of(11.39)}: 91 keys, such as 018\n" in notes
    assert notes.count("deleted from") == BURSTS_SHOWN_MAX
    assert "deleted at other times: 3 keys" in notes
    assert f"the archive begins at {time_of(0)}" in notes
    summary = records(undelete(0, "--dry-run", "--json"))[-1]
    assert sum(each["keys"] for each in summary["deletions"]) == summary["created"] == len(seconds)
    assert router.count() == 0


@pytest.mark.parametrize(("count", "pause_us"), [(5303, 200), (5303, 4000)])
@pytest.mark.parametrize("trickle_pause_us", [200_000, 1_000_000, 10**9])
def test_an_accident_is_one_burst_whatever_its_length_and_its_start(count, pause_us, trickle_pause_us):
    accident = range(9_990_000, 9_990_000 + count * pause_us, pause_us)
    trickle = range(500_000, 9_990_000, trickle_pause_us)
    before, burst = bursts_of(Burst(date_us, date_us, 1, b"") for date_us in [*trickle, *accident])
    assert (burst.first_us <= accident[0], burst.last_us) == (True, accident[-1])
    assert before.keys >= len(trickle) - 1


def test_a_period_that_cuts_through_deletions_and_an_old_end_are_warnings(archive, undelete):
    script(archive, {b"%d" % second: {1: b"", second: None} for second in range(2, 12)})
    archive.end_round(1000 - END_AGE_US_MAX / 1e6 - 1)
    notes = undelete(6, f"--until={time_of(7)}", "--dry-run").err
    assert "leaves out 4 more deletions within 2 s" in notes
    assert f"warning: the archive ends at {time_of(879)}, 3 min ago" in notes


def test_a_revert_refuses_a_time_whose_clock_was_corrected_later(archive, router, shardraft):
    archive.write(1, b"key", b"old")
    positions = files.open_segment(archive.end_round(2)).positions
    eras = (Era(), Era(1, date(7200), 2 * HOUR_US))
    path = files.segment_path(archive.directory, date(7200), date(7200), 1)
    files.write_segment(path, Segment(positions, ()), CLUSTER_ID, FOUNDING_ID, eras)
    words = "key", "--from=archive", f"--at={time_of(1)}", "--yes"
    assert "may be wrong by 2 h" in shardraft("revert", *words, code=2).err
    assert "early or late by 2 h" in shardraft("revert", *words, "--only-missing").err
    assert router.get(b"key") == b"old"
    (uncertain,) = records(shardraft("archive", "archive", "--check", "--json"))[0]["uncertain"]
    assert uncertain == {"start": time_of(0), "end": time_of(2), "clock_error_seconds": 7200}


def test_a_key_that_is_written_after_the_preview_is_kept(archive, router, undelete, answer):
    script(archive, {b"key": {1: b"old", 2: None}})
    archive.end_round(3)
    answer(lambda: router.put(b"key", b"new"))
    assert "written after the preview: key" in undelete(0, code=1).err
    assert router.get(b"key") == b"new"


def test_the_complete_shards_are_used_and_the_others_are_named(archive, router, undelete, shardraft, capsys):
    good, lost = archive.key_in(1), archive.key_in(2)
    script(archive, {good: {1: b"1"}, lost: {1: b"1"}})
    archive.end_round(2)
    archive.indexes[2] += 5
    script(archive, {good: {3: b"2", 4: None}, lost: {4: None}})
    archive.end_round(5)
    gap = f"gap from {time_of(2)} to {time_of(5.000001)} in shard 2"
    assert gap in undelete(3, "--yes", code=1).err
    assert dict(router.scan()) == {good: b"2"}
    assert records(undelete(3, "--dry-run", "--json", code=1))[-1]["gaps"][0]["shards"] == [2]
    assert run(["history", "--prefix=", "--from=archive", "--json", f"--since={time_of(3)}"]) == 1
    output = capsys.readouterr()
    assert [json.loads(line).get("value") for line in output.out.splitlines()] == ["1", "2", None]
    assert gap in output.err
    assert "does not cover" in shardraft("backup", "past", "--from=archive", f"--at={time_of(3)}", code=2).err


@pytest.mark.parametrize("lost", [1, 2], ids=["missing file", "damaged last file"])
def test_a_gap_that_no_base_follows_is_named(archive, undelete, lost):
    paths = []
    for second in (1, 2, 3):
        script(archive, {archive.key_in(shard): {second: b""} for shard in (1, 2)})
        paths.append(archive.end_round(second))
    paths[lost].unlink() if lost == 1 else paths[lost].write_bytes(b"")
    notes = undelete(0, "--dry-run", code=1).err
    assert f"gap from {time_of(lost)} to {time_of(3.000001)}" in notes
    assert "check the archiver" in notes


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--undelete", "needs --since"),
        ("--since=1h", "add it, or use --at"),
        ("--undelete --since=1h --at=latest", "not --at or --before"),
        ("--undelete --since=1m --until=2m", "is later than"),
        ("--undelete --since=1m", "does not cover any time since"),
        ("--undelete --since=2h --until=1h", "does not cover any time since"),
        ("--at=latest --before=latest", "either --at or --before"),
    ],
)
def test_unclear_or_uncovered_times_are_refused(archive, shardraft, options, reason):
    archive.end_round(1)
    assert reason in shardraft("revert", "key", "--from=archive", "--yes", *options.split(), code=2).err


def test_before_excludes_all_changes_of_its_time(archive, router, shardraft):
    script(archive, {key: {1: b"1", 2: None} for key in (archive.key_in(1), archive.key_in(2))})
    archive.end_round(3)
    shardraft("revert", "--prefix=", "--only-missing", "--from=archive", f"--before={time_of(2)}", "--yes")
    assert router.count() == 2


def test_before_excludes_a_change_that_an_earlier_transaction_would_include(archive, shardraft):
    key = next(key for key in (b"%d" % number for number in range(99)) if archive.shard_of(key) == 2)
    archive.write(5, key, b"mistake")
    transfer(archive, 1, 6)
    archive.end_round(9)
    assert "an earlier one is used" in shardraft("backup", "past", "--from=archive", f"--before={time_of(5)}").err
    assert (list(read_backup("past").items()), read_backup("past").taken_us) == ([], date(1.999999))
