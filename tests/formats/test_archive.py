"""Archives in each format are still continued, and replayed to the same states."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from shardraft.archive.retention import INFERRED_KEEP_US_MIN
from shardraft.archive.segments import DAY_US, HOUR_US, Segment
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.cli.common.replaying import check_archive
from shardraft.errors import InvalidArgument
from tests.process.archiving import contents_at

SAMPLE = Path(__file__).with_name("archive-1")
WITH_ERAS = SAMPLE.with_name("archive-2")
KEYS = [b"key/%d" % number for number in range(8)]
OLD, LATER = {b"old": b"in the base"}, {b"lease": b"held", b"count": b"2"}


@pytest.mark.parametrize(
    ("time_text", "expected"),
    [
        ("2026-12-28T11:43:30.5Z", OLD),
        ("2026-12-28T11:43:30.913311Z", OLD | LATER | dict.fromkeys(KEYS, b"first")),
        ("latest", LATER | dict.fromkeys(KEYS, b"second")),
    ],
)
def test_each_time_has_its_keys(time_text, expected):
    assert contents_at(SAMPLE, time_text) == expected


def test_the_first_base_and_the_segments_reproduce_the_second_base(capsys):
    assert check_archive(SAMPLE, as_json=True) == 0
    assert json.loads(capsys.readouterr().out)["bases_reproduced"] == 1


@pytest.mark.parametrize(("sample", "keep_us"), [(SAMPLE, INFERRED_KEEP_US_MIN), (WITH_ERAS, 30 * DAY_US)])
def test_an_archiver_continues_the_newest_base_and_keeps_the_history(tmp_path, sample, keep_us):
    folder = shutil.copytree(sample, tmp_path / "archive")
    with closing(ArchiveDirectory(folder, print)) as directory:
        assert directory.base is not None
        assert directory.settle_keep(None, records_span=True) == keep_us
        directory.append(Segment(directory.positions, ()), directory.latest_us)
        directory.tidy(directory.latest_us + HOUR_US // 2, keep_us)
    with closing(ArchiveDirectory(folder, print)) as directory:
        assert directory.keep_us == keep_us
    assert {path.name for path in folder.glob("*.base")} == {path.name for path in sample.glob("*.base")}
    assert contents_at(folder, "latest") == contents_at(sample, "latest")


def test_only_the_eras_with_the_right_clock_are_replayed():
    assert contents_at(WITH_ERAS, "2026-12-29T22:11:35Z") == {b"mode": b"first"}
    assert contents_at(WITH_ERAS, "latest") == {b"mode": b"last"}
    for time_text in ("2026-12-29T22:11:43Z", "2026-12-30T00:11:43.2Z"):
        with pytest.raises(InvalidArgument, match="does not cover"):
            contents_at(WITH_ERAS, time_text)
