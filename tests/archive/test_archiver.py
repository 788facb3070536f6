"""The archiver's main loop in simulated time: lost files, jumps of the clock, idleness and retention."""

import json
import shutil
from random import Random

import pytest

from shardraft.archive.schedule import IDLE_INTERVAL_US
from shardraft.archive.segments import DAY_US, HOUR_US
from shardraft.archiving import files, integrity
from shardraft.archiving.obsolete import obsolete_in_copy
from shardraft.archiving.timeline import Timeline
from shardraft.cli.common.replaying import check_archive
from tests.archive.simulated import SimulatedArchive

SECOND_US = 1_000_000


@pytest.fixture
def archive(tmp_path, monkeypatch, request):
    simulated = SimulatedArchive(tmp_path, monkeypatch, getattr(request, "param", 1))
    yield simulated
    simulated.kill()


def work(archive, seconds=3):
    """Write once a second, and return a true date in the middle."""
    for _ in range(seconds):
        archive.write(b"key-%d" % (len(archive.states) % 5), b"%d" % len(archive.states))
        archive.run(1)
    return archive.true_us - seconds * SECOND_US // 2


def damage(path, offset=-1):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def current_file(archive, suffix):
    if suffix == ".segment":
        return [path for path in files.segment_paths(archive.path)[:-1] if files.open_segment(path).sections][-2]
    return files.base_paths(archive.path)[-1].with_suffix(suffix)


@pytest.mark.sweep
@pytest.mark.parametrize("suffix", [".segment", ".base", ".backup"])
@pytest.mark.parametrize("finder", ["running", "restarted", "once"])
def test_a_missing_file_is_noticed_within_a_minute_and_a_new_base_is_taken(archive, suffix, finder):
    archive.start()
    work(archive, 5)
    current_file(archive, suffix).unlink()
    if finder == "once":
        archive.once()
    elif finder == "restarted":
        archive.start()
    archive.run_until(lambda: sum("took a base" in line for line in archive.log) == 2, seconds_max=60)
    assert ["missing" in line for line in archive.warnings()] == [True]
    if finder == "once":
        assert archive.accepts(Timeline(archive.path).chains[-1].start_us)
    else:
        work(archive)
        assert archive.exported_us > archive.true_us - 3 * SECOND_US
        assert archive.accepts(archive.exported_us)


@pytest.mark.parametrize(("suffix", "offset"), [(".segment", -1), (".base", -1), (".backup", 100), (".backup", -36)])
def test_the_next_scrub_finds_damage(archive, monkeypatch, suffix, offset):
    monkeypatch.setattr(integrity, "SCRUB_INTERVAL_US", 10 * SECOND_US)
    archive.start()
    work(archive, 5)
    damage(path := current_file(archive, suffix), offset)
    work(archive, 12)
    assert f"taking a new base, because {path} is damaged" in archive.warnings()[0]
    assert archive.accepts(archive.exported_us)


@pytest.mark.slow
@pytest.mark.parametrize("error_us", [2 * HOUR_US, -2 * HOUR_US, 400 * DAY_US, -20_000 * DAY_US])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_clock_that_was_wrong_for_a_while_leaves_a_gap(archive, capsys, error_us, restarts):
    times_us = []
    archive.start(keep_us=HOUR_US)
    for archive.clock_error_us in (0, error_us, 0):
        if restarts:
            archive.start()
        times_us.append(work(archive, 6))
    assert [archive.accepts(time_us) for time_us in times_us] == [True, False, True]
    assert not archive.accepts(times_us[1] + error_us)
    assert archive.true_us - 3 * SECOND_US < archive.exported_us <= archive.true_us
    assert check_archive(archive.path, as_json=True) == 0
    assert [gap["clock_jumped"] for gap in json.loads(capsys.readouterr().out)["gaps"]] == [True]
    assert {path.suffix for path in archive.path.iterdir()} == {".base", ".backup", ".segment", ".lock"}


@pytest.mark.heavy
def test_the_dates_before_a_lasting_correction_have_its_size_as_uncertainty(archive):
    archive.clock_error_us = -HOUR_US
    archive.start()
    early_us = work(archive, 4) - HOUR_US
    archive.clock_error_us = 0
    assert archive.accepts(work(archive, 6))
    assert archive.restore(early_us)[1] == pytest.approx(HOUR_US, abs=SECOND_US)
    assert archive.restore(early_us + HOUR_US // 2) is None


def test_neither_a_small_step_nor_an_outage_is_a_jump(archive):
    archive.start()
    work(archive)
    archive.clock_error_us = -3 * SECOND_US
    work(archive, 5)
    archive.kill()
    archive.cluster.crash(1)
    archive.run(100)
    archive.cluster.restart(1)
    archive.cluster.settle()
    archive.start()
    work(archive)
    assert (len(Timeline(archive.path).periods), len(files.base_paths(archive.path))) == (1, 1)


@pytest.mark.heavy
def test_an_idle_archive_writes_a_file_a_minute_and_exports_only_what_is_stored(archive):
    archive.start()
    work(archive)
    archive.run(3)
    assert archive.accepts(archive.states[-1][1] + SECOND_US // 10)
    count = len(files.segment_paths(archive.path))
    for _ in range(5):
        archive.run(26)
        assert archive.true_us - IDLE_INTERVAL_US - 3 * SECOND_US < archive.exported_us
        assert archive.exported_us <= Timeline(archive.path).periods[-1][1]
    assert len(files.segment_paths(archive.path)) == count + 2


@pytest.mark.slow
def test_the_directory_remembers_its_retention_and_every_deletion_is_logged(archive):
    archive.once()
    archive.start()
    assert archive.archiver.directory.keep_us == 7 * DAY_US
    archive.once(keep_us=4 * SECOND_US)
    archive.run(20)
    archive.once()
    archive.run(20)
    archive.once()
    before = set(archive.path.iterdir())
    assert not any("deleted" in line for line in archive.log), "a single run deletes history only with --keep"
    archive.start()
    work(archive, 10)
    deleted = before - set(archive.path.iterdir())
    assert {path.suffix for path in deleted} == {".base", ".backup", ".segment"}
    assert all(f"deleted {path}, because the last 4 s do not need it" in archive.log for path in deleted)
    assert archive.accepts(archive.true_us - 4 * SECOND_US)


def upload(archive, bucket):
    """Do what the manual's recipe does, and return the names that it deletes."""
    shutil.copytree(archive.path, bucket, dirs_exist_ok=True)
    names = obsolete_in_copy(archive.path, [path.name for path in bucket.iterdir()], archive.log.append)
    for name in names:
        (bucket / name).unlink()
    return names


def names_in(folder):
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.slow
def test_a_copy_loses_the_merged_and_the_expired_files(archive, tmp_path):
    archive.clock_error_us = HOUR_US - 5 * SECOND_US
    archive.start(keep_us=8 * SECOND_US)
    deleted = []
    for _ in range(14):
        work(archive, 2)
        deleted += upload(archive, tmp_path / "bucket")
    assert any("contains" in line for line in archive.log)
    assert any(name.endswith(".backup") for name in deleted)
    assert names_in(tmp_path / "bucket") == names_in(archive.path)


@pytest.mark.sweep
@pytest.mark.parametrize("loss", ["*", "*.segment", "damaged merge", "merge not uploaded"])
def test_a_damaged_or_emptied_directory_makes_nothing_obsolete(archive, tmp_path, loss):
    archive.start()
    work(archive, 5)
    upload(archive, bucket := tmp_path / "bucket")
    archive.archiver.directory.tidy(archive.true_us + HOUR_US, None)
    archive.kill()
    names, merged = names_in(bucket), files.segment_paths(archive.path)[-1]
    if loss == "damaged merge":
        damage(merged)
    elif loss != "merge not uploaded":
        for path in archive.path.glob(loss):
            path.unlink()
        archive.once()
    if loss != "merge not uploaded":
        names += names_in(archive.path)
    assert obsolete_in_copy(archive.path, names, archive.log.append) == []


@pytest.mark.slow
def test_the_retention_of_an_emptied_directory_spares_the_earlier_history_in_a_copy(archive, tmp_path):
    archive.once()
    upload(archive, bucket := tmp_path / "bucket")
    earlier = set(names_in(bucket))
    shutil.rmtree(archive.path)
    archive.start(keep_us=2 * SECOND_US)
    deleted = set()
    for _ in range(5):
        work(archive, 2)
        deleted.update(upload(archive, bucket))
    assert deleted
    assert not deleted & earlier


def inject_fault(archive, random):
    paths = sorted(path for path in archive.path.iterdir() if files.is_archive_name(path.name))
    bases = [each for each in paths if each.suffix != ".segment"]
    path = random.choice(random.choice([paths, paths[-4:], bases[-2:]]) or paths)
    fault = random.choice(["delete", "damage", "cut", "kill", "clock", "clock"])
    archive.log.append(f"FAULT {fault} {path.name} at {archive.true_us}")
    if fault == "delete":
        path.unlink()
    elif fault == "damage" and path.stat().st_size > 30:
        damage(path, random.randrange(30, path.stat().st_size))  # A damaged format version can stop the archiver.
    elif fault == "cut":
        path.write_bytes(path.read_bytes()[: random.randrange(path.stat().st_size + 1)])
    elif fault == "kill":
        archive.kill()
        work(archive, random.randrange(3))
        archive.start()
    elif fault == "clock":
        error_us = random.choice([-1, 1]) * random.choice([8 * SECOND_US, 90 * SECOND_US, 2 * HOUR_US, 400 * DAY_US])
        for archive.clock_error_us in (error_us, 0):
            if random.random() < 0.5:
                archive.start()
            work(archive, random.randrange(1, 5))
    archive.run(random.random())


@pytest.mark.sweep
@pytest.mark.parametrize("archive", range(1, 7), indirect=True)
def test_whatever_happens_accepted_times_are_true_and_the_exported_time_becomes_one(archive, monkeypatch, request):
    monkeypatch.setattr(integrity, "LISTING_INTERVAL_US", 3 * SECOND_US)
    monkeypatch.setattr(integrity, "SCRUB_INTERVAL_US", 5 * SECOND_US)
    monkeypatch.setattr("shardraft.archive.schedule.BASE_DELAY_US_MAX", 4 * SECOND_US)
    monkeypatch.setattr("shardraft.archive.schedule.SCRUB_BYTES_PER_SECOND_MIN", 32 << 20)
    random, began_us = Random(request.node.callspec.params["archive"]), archive.true_us
    archive.start()
    work(archive)
    for _ in range(3):
        for _ in range(random.randint(1, 4)):
            inject_fault(archive, random)
            archive.accepts(random.randrange(began_us, archive.true_us))
        work(archive, 16)
        assert archive.true_us - 4 * SECOND_US < archive.exported_us <= archive.true_us, archive.log
        assert archive.accepts(archive.exported_us), archive.log
    for start_us, end_us in Timeline(archive.path).periods:
        for at_us in (start_us, random.randint(start_us, end_us), end_us):
            archive.accepts(at_us)
