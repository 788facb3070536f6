"""Replaying the files of an archive: restore points, periods, ``--check`` and ``history``."""

import json
from contextlib import closing
from functools import partial

import attrs
import pytest

from shardraft.admin.recover import recover
from shardraft.archive.segments import DAY_US
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.archiving.timeline import Timeline
from shardraft.cli.common.replaying import check_archive, replayed_backup
from shardraft.cli.common.times import format_time
from shardraft.cli.main import run
from shardraft.config import Limits
from shardraft.errors import InvalidArgument, StorageError
from shardraft.kv.commands import ADD, PUT_EXPIRING, with_ttl
from shardraft.kv.counters import ADD_VALUE
from shardraft.kv.expiries import EXPIRY_BUDGET
from shardraft.kv.session_limits import SessionLimits, encode_session_limits
from shardraft.kv.transactions.encoding import POSITION_BITS
from shardraft.kv.transactions.steps import Apply, Begin, Commit, End, Prepare, part_to_apply, part_to_prepare
from shardraft.raft.entry import EntryKind
from shardraft.shards.keyspace import Partitioning
from shardraft.shards.lineage import NUMBERS_GAP
from shardraft.storage.backup_file import BackupFile
from shardraft.storage.store import DiskStore
from tests.archive.scripted import LIMITS, ScriptedArchive, date

both_partitionings = pytest.mark.parametrize("archive", Partitioning, indirect=True)


@pytest.fixture
def archive(tmp_path, request):
    return ScriptedArchive(tmp_path / "archive", getattr(request, "param", Partitioning.HASH))


@pytest.fixture
def rounds(archive):
    """The segments of seconds 1 to 4. In each, ``key`` gets the number of that second."""
    paths = []
    for second in range(1, 5):
        archive.write(second - 0.5, b"key", b"%d" % second)
        paths.append(archive.end_round(second))
    return paths


@pytest.fixture
def history(archive, capsys):
    def rows(*arguments, code=0):
        assert run(["history", "--from", str(archive.directory), "--json", *arguments]) == code
        output, rows.notes = capsys.readouterr()
        return [json.loads(line) for line in output.splitlines()]

    return rows


@pytest.fixture
def check(archive, capsys):
    def report():
        code = check_archive(archive.directory, as_json=True)
        result = json.loads(capsys.readouterr().out)
        assert code == bool(result["problems"])
        return result | {"periods": [(each["start"], each["end"]) for each in result["periods"]]}

    return report


def time_of(seconds):
    return format_time(date(seconds))


def state_at(archive, text):
    backup = replayed_backup(archive.directory, text, BackupFile(archive.directory.parent / "past"))
    return {key: value for key, value, _ in backup.items()}


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def transfer(archive, coordinator_at, participant_at, participant=2):
    """Log a transaction with a second between the steps of each shard, and return its writes."""
    writes = {archive.key_in(1): b"paid", archive.key_in(participant): b"received"}
    batch = archive.batch(writes, atomic=True)
    number = archive.step(coordinator_at, 1, Begin(batch, [1, participant])) << POSITION_BITS
    archive.step(participant_at, participant, Prepare(1, number, part_to_prepare(batch, [1])))
    archive.step(coordinator_at + 1, 1, Commit(number, part_to_apply(batch, [0])))
    archive.step(participant_at + 1, participant, Apply(1, number, part_to_apply(batch, [1])))
    archive.step(coordinator_at + 2, 1, End(number))
    return writes


@pytest.mark.parametrize("dates", [(1, 5), (5, 1)], ids=["late participant", "late coordinator"])
def test_a_transaction_is_whole_from_the_date_of_its_first_write(archive, dates):
    writes = transfer(archive, *dates)
    archive.end_round(9)
    assert [archive.state(at) for at in (1, 2, 3)] == [{}, writes, writes]
    assert not list(archive.backup(1).keys_in_transactions())


def test_a_later_change_that_precedes_a_transaction_is_reported_with_a_time_that_excludes_it(archive, capsys):
    key = next(key for key in (b"%d" % number for number in range(99)) if archive.shard_of(key) == 2)
    archive.write(5, key, b"mistake")
    transfer(archive, 1, 6)
    archive.end_round(9)
    assert key in state_at(archive, time_of(4))
    assert f"--at {time_of(1.999999)} excludes them" in capsys.readouterr().err
    assert state_at(archive, time_of(1.999999)) == {}
    assert key in state_at(archive, time_of(7))
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("dates", [(1, 1.5), (5, 1)], ids=["finished part", "late commit"])
def test_a_later_part_of_a_transaction_is_reported(archive, capsys, dates):
    writes = transfer(archive, *dates)
    archive.end_round(9)
    assert state_at(archive, time_of(2.4)) == writes
    assert f"--at {time_of(1.999999)} excludes them" in capsys.readouterr().err


def test_a_finished_part_gets_a_new_revision_and_recover_refuses_the_backup(archive):
    transfer(archive, 1, 1.5)
    archive.end_round(9)
    backup = archive.backup(2)
    assert [saved.state.revision > NUMBERS_GAP for saved in backup.shards] == [False, True]
    assert (backup.is_replayed, backup.stale, backup.taken_us) == (True, False, date(2))
    with pytest.raises(InvalidArgument, match="replayed from an archive"):
        next(recover([], [1], 0, backup=backup))


def test_an_entry_whose_cause_is_not_archived_is_left_out_and_counts_as_uncertainty(archive, capsys):
    transfer(archive, 1, 5)
    archive.pages, archive.indexes[2] = [page for page in archive.pages if page.shard == 1], 0
    archive.end_round(4)
    assert state_at(archive, "latest") == {}
    assert "2.000 s (writes from that long before" in capsys.readouterr().err


def test_logs_that_wait_for_each_other_are_refused(archive):
    for shard, other in ((1, 2), (2, 1)):
        part = archive.batch({archive.key_in(shard): b"value"})
        archive.step(1, shard, Prepare(other, 7, part))
        archive.step(1, shard, Apply(other, 7, part))
    archive.end_round(2)
    with pytest.raises(StorageError, match="wait for each other"):
        archive.state(2)


@both_partitionings
def test_a_commit_follows_the_split_that_created_its_participant(archive):
    writes = transfer(archive, 1, 6, archive.split_at(5, archive.key_in(2)))
    archive.end_round(9)
    assert archive.state(2) == writes


@pytest.mark.slow
@both_partitionings
def test_splits_keep_their_order_whatever_their_dates(archive, history, check):
    other = archive.key_in(3 - archive.shard_of(b"key"))
    archive.write(1, other, b"other")
    archive.write(1, b"key", b"in the parent")
    archive.split_at(5, other)
    archive.split_at(2, b"key")
    archive.write(3, b"key", b"in the child")
    archive.end_round(6)
    assert archive.backup(2).shard_map == archive.map
    assert archive.state(3) == {other: b"other", b"key": b"in the child"}
    assert [row.get("value") for row in history("key")] == [None, "in the parent", "in the child"]
    archive.add_base(6)
    assert (check()["bases_reproduced"], archive.state(6)[b"key"]) == (1, b"in the child")


def test_a_replay_uses_the_session_limits_of_its_base(tmp_path):
    archive = ScriptedArchive(tmp_path / "archive", limits=SessionLimits(1, 90_000, 64))
    archive.write(1, b"key", b"applied")
    archive.write(2, b"key", b"refused", session=b"2" * 16)
    archive.end_round(3)
    assert archive.state(3) == {b"key": b"applied"}


def test_a_base_is_not_used_after_the_session_limits_have_changed(archive, rounds):
    archive.limits = attrs.evolve(LIMITS, sessions_max=5)
    archive.add_base(2.7)
    periods = [(date(0), date(2)), (date(2.7), date(4))]
    assert Timeline(archive.directory).periods == periods
    with closing(ArchiveDirectory(archive.directory, print)) as directory:
        directory.tidy(date(3600), DAY_US)
    assert Timeline(archive.directory).periods == periods


def test_replicated_session_limits_are_replayed_and_a_change_leaves_no_gap(archive):
    one, two = SessionLimits(1, 90_000, 64), SessionLimits(2, 90_000, 64)
    for shard in archive.indexes:
        archive.append(1, shard, EntryKind.SESSION_LIMITS, encode_session_limits(one))
    archive.write(1, b"key", b"first")
    archive.end_round(2)
    archive.add_base(2)
    archive.write(3, b"key", b"refused", session=b"2" * 16)
    archive.append(4, archive.shard_of(b"key"), EntryKind.SESSION_LIMITS, encode_session_limits(two))
    archive.write(5, b"key", b"second", session=b"2" * 16)
    archive.end_round(7)
    archive.limits = two
    archive.add_base(6)
    assert [archive.state(at)[b"key"] for at in (3, 5, 7)] == [b"first", b"second", b"second"]
    assert Timeline(archive.directory).periods == [(date(0), date(7))]


@pytest.mark.parametrize("kind", [200, EntryKind.TRANSACTION], ids=["entry", "step"])
def test_an_entry_of_a_newer_version_is_refused(archive, kind):
    archive.append(1, 1, kind, bytes([200]) * 64)
    archive.end_round(2)
    with pytest.raises(StorageError, match="entries of a newer version"):
        archive.state(2)


def test_a_full_write_buffer_is_flushed(archive, monkeypatch):
    for number in range(12):
        archive.write(1, b"%d" % number, bytes(400_000))
    archive.end_round(2)
    sizes, commit = [], DiskStore.commit_state

    def record(store, batch):
        sizes.append(sum(len(image.changes) for image in batch.images))
        commit(store, batch)

    monkeypatch.setattr(DiskStore, "commit_state", record)
    monkeypatch.setattr("shardraft.archiving.replay.Limits", partial(Limits, write_buffer_bytes_max=1 << 20))
    assert len(archive.state(2)) == 12
    assert max(sizes) == 3


@pytest.mark.heavy
def test_a_value_above_the_default_limits_is_replayed(archive):
    archive.write(1, b"key", value := bytes(Limits().frame_bytes_max + 1))
    archive.end_round(2)
    archive.add_base(2)
    assert len(archive.state(2)[b"key"]) == len(value)


@pytest.mark.parametrize("seconds", [-0.000001, 4.000001])
def test_a_time_outside_the_archive_is_refused_with_the_periods(archive, rounds, seconds):
    with pytest.raises(InvalidArgument) as refused:
        state_at(archive, time_of(seconds))
    assert f"not cover {time_of(seconds)}: it can restore from {time_of(0)} to {time_of(4)}" in str(refused.value)


DAMAGE = {
    "missing": lambda path: path.unlink(),
    "empty": lambda path: path.write_bytes(b""),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "header": partial(flip, offset=40),
    "entries": partial(flip, offset=-5),
    "dangling link": lambda path: path.unlink() or path.symlink_to("nowhere"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("damage", DAMAGE)
def test_an_incomplete_copy_restores_what_check_lists(archive, rounds, damage, check, capsys):
    DAMAGE[damage](rounds[2])
    report = check()
    assert report["periods"] == [(time_of(0), time_of(2))]
    assert rounds[3 if damage == "missing" else 2].name in report["problems"][0]
    assert state_at(archive, "latest") == state_at(archive, time_of(2)) == {b"key": b"2"}
    assert f"are missing: copy the archive's files again\nreplaying {archive.directory} to {time_of(2)}" in (
        capsys.readouterr().err
    )
    with pytest.raises(InvalidArgument) as refused:
        state_at(archive, time_of(4))
    assert str(refused.value).endswith(f"to {time_of(2)}")


@pytest.mark.sweep
@pytest.mark.parametrize("damage", DAMAGE)
def test_an_earlier_base_replaces_a_damaged_one(archive, rounds, damage, check):
    DAMAGE[damage](backup := archive.add_base(3))
    assert archive.state(4) == {b"key": b"4"}
    assert [backup.name in problem for problem in check()["problems"]] == [True]


def test_a_backup_that_was_replaced_is_not_a_base(archive, rounds, check):
    path = archive.add_base(3)
    archive.backup(1).path.replace(path)
    assert "is not the backup that was archived" in check()["problems"][0]


def test_a_segment_of_another_cluster_is_left_out(archive, rounds, check):
    archive.end_round(5, founding_id=b"x" * 16)
    report = check()
    assert report["periods"] == [(time_of(0), time_of(4))]
    assert "of another cluster" in report["problems"][0]


def test_a_base_without_segments_restores_no_time(archive, check):
    assert "ordinary backups" in check()["problems"][0]
    with pytest.raises(InvalidArgument, match="does not cover any time"):
        state_at(archive, "latest")


def test_overlapping_segments_are_replayed_once_and_replace_each_other(archive, rounds, history):
    first = archive.merge(rounds[:3])
    archive.merge(rounds[1:])
    rounds[2].unlink()
    assert [row.get("value") for row in history("key")] == [None, "1", "2", "3", "4"]
    flip(first, -5)
    assert archive.state(4) == {b"key": b"4"}


def test_segments_may_be_merged_but_not_lost_during_a_replay(archive, rounds):
    (timeline := Timeline(archive.directory)).verify_all()
    archive.merge(rounds[:3])
    for path in rounds[1:3]:
        path.unlink()
    assert (archive.state(4, timeline), timeline.problems) == ({b"key": b"4"}, [])
    rounds[3].unlink()
    with pytest.raises(StorageError, match="deleted or damaged during the replay"):
        archive.state(4, timeline)
    assert not list(archive.directory.parent.glob("*.partial"))


def test_a_segment_that_is_missing_just_before_a_base_is_a_problem(archive, rounds, check):
    archive.add_base(3)
    rounds[2].unlink()
    assert [rounds[3].name in problem for problem in check()["problems"]] == [True]


@pytest.mark.heavy
def test_a_gap_divides_the_periods_and_the_history(archive, rounds, history, check):
    archive.add_base(3)
    rounds[1].unlink()
    assert check()["periods"] == [(time_of(0), time_of(1)), (time_of(3), time_of(4))]
    events = [(row["event"], row.get("value")) for row in history("key", code=1)]
    assert events == [("absent", None), ("put", "1"), ("initial", "3"), ("put", "4")]
    assert f"gap from {time_of(1)} to {time_of(3)}" in history.notes
    assert history("key", "--since", time_of(1.5), "--until", time_of(2), code=2) == []
    assert f"to {time_of(1)}, and from {time_of(3)}" in history.notes


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("write", "problem"), [((b"{k}a", b"1"), None), ((b"{k}a", b"2"), "key {k}a"), ((b"{k}0", b"1"), "key {k}0")]
)
def test_check_compares_a_replay_with_the_next_base(archive, tmp_path, check, write, problem):
    cluster = ScriptedArchive(tmp_path / "other")
    cluster.write(1, *write)
    cluster.end_round(2)
    archive.write(1, b"{k}a", b"1")
    archive.write(3, b"{k}a", b"after the base")
    archive.end_round(4)
    archive.add_base(2, cluster.backup(2))
    report = check()
    assert report["bases_reproduced"] == (problem is None)
    assert [problem in each for each in report["problems"]] == ([True] if problem else [])


@pytest.mark.slow
def test_history_shows_outcomes_and_at_includes_each_printed_change(archive, history):
    archive.uncertainty_us = 1500
    archive.write(1, b"key", with_ttl(500, b"7"), kinds=bytes([PUT_EXPIRING]))
    archive.write(1.000001, b"key", ADD_VALUE.pack(0, 1), kinds=bytes([ADD]))
    archive.write(1.2, b"key", b"its condition fails", conditions=[99])
    archive.append(2, archive.shard_of(b"key"), EntryKind.KEY_EXPIRY, EXPIRY_BUDGET.pack(10, 1000))
    archive.write(3, b"key", b"")
    archive.write(4, b"key", None)
    archive.write(4, b"key2", b"")
    archive.end_round(5)
    rows = history("key")
    events = [(row["revision"], row["event"]) for row in rows]
    assert events == [(0, "absent"), (1, "put"), (2, "put"), (4, "expire"), (5, "put"), (6, "delete")]
    assert rows[1]["uncertainty_seconds"] == 0.0015
    assert "late by 0.002 s" in history.notes
    assert [row.get("value") for row in rows] == [None, "7", "8", None, "", None]
    assert [state_at(archive, row["time"]).get(b"key") for row in rows] == [None, b"7", b"8", None, b"", None]


@both_partitionings
def test_the_history_of_a_prefix_begins_with_its_values_and_is_in_date_order(archive, history):
    for second in range(1, 9):
        archive.write(second, b"p/%d" % second, b"value")
        archive.write(second, b"q/p/%d" % second, b"p/")
    archive.end_round(9)
    archive.add_base(5)
    rows = history("--prefix", "p/", "--since", time_of(2), "--until", time_of(7))
    assert [(row["event"], row["key"]) for row in rows] == [("initial", "p/1")] + [
        ("put", f"p/{second}") for second in range(2, 8)
    ]


def test_history_prints_one_line_for_each_version(archive, capsys):
    archive.write(1, b"key", b"two\nlines")
    archive.end_round(2)
    assert run(["history", "key", "--from", str(archive.directory)]) == 0
    assert capsys.readouterr().out == f"{time_of(0)}\t0\tabsent\tkey\n{time_of(1)}\t1\tput\tkey\ttwo\\nlines\n"


@pytest.mark.parametrize("line", ["", "key --prefix p", "key --since 1m --until 2m", "key --since yesterday"])
def test_history_refuses_unclear_arguments(history, line):
    assert history(*line.split(), code=2) == []


@pytest.mark.parametrize(("name", "reason"), [(".", "has no base"), ("missing", "cannot be read")])
def test_a_path_that_is_no_archive_is_refused(tmp_path, capsys, name, reason):
    assert run(["history", "key", "--from", str(tmp_path / name)]) == 2
    assert reason in capsys.readouterr().err
