"""The spare segment is created in advance with the requested size and zeros, and the log also works without it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from shardraft.host.turn import LogBatch
from shardraft.raft.ready import LogWrite
from shardraft.storage.log.log import SegmentedLog
from shardraft.storage.log.segment import BYTES_PER_SECOND_MAX, PIECE_BYTES, WRITE_BYTES, Spare, segment_numbers
from shardraft.storage.log.segments import SLOW_WRITE_US
from shardraft.types import Identity, Index
from tests.contracts.store_world import CLUSTER, HOST, entry
from tests.storage.test_interrupted_writes import found_terms, prepare


class Clock:
    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def spare(tmp_path: Path, clock: Clock) -> Spare:
    return Spare(tmp_path, clock)


def begin(spare: Spare, clock: Clock, segment_bytes: int, seconds: float | None = None) -> Path:
    """Request a spare as if the log had filled a segment in ``seconds``, and return the spare's final path.

    By default the log grows just slowly enough for zeros to be written.
    """
    clock.seconds += segment_bytes / BYTES_PER_SECOND_MAX if seconds is None else seconds
    final_path = spare._path.with_name("segment")
    spare.begin(segment_bytes, final_path)
    return final_path


def make(spare: Spare) -> int:
    """Complete the requested spare, and return how many pieces that took."""
    pieces = 0
    while spare.is_being_made:
        spare.write_piece()
        pieces += 1
    return pieces


def has_data(path: Path) -> bool:
    """Returns whether the file's first byte was written. Space that is only allocated is not reported as data."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.lseek(fd, 0, os.SEEK_DATA) == 0
    except OSError:
        return False
    finally:
        os.close(fd)


def test_a_spare_is_written_in_pieces_and_renamed_when_complete(spare: Spare, clock: Clock, tmp_path: Path) -> None:
    segment = begin(spare, clock, 3 * PIECE_BYTES + 5)
    for _ in range(3):
        spare.write_piece()
        assert not spare.take(1)
        assert not segment.exists()
    spare.write_piece()
    assert not spare.is_being_made
    assert not spare.take(3 * PIECE_BYTES + 6), "too small"
    assert spare.take(3 * PIECE_BYTES + 5)
    assert segment.read_bytes() == bytes(3 * PIECE_BYTES + 5)
    assert not spare.take(1)
    spare.remove()
    assert [*tmp_path.iterdir()] == [segment], "whoever took it has it"


def test_zeros_are_written_in_small_calls_and_short_writes_are_continued(
    spare: Spare, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = []

    def write(fd: int, zeros: bytes, at: int) -> int:
        written.append((at, len(zeros)))
        return os.pwritev(fd, [zeros[: WRITE_BYTES // 2 + 5]], at)

    monkeypatch.setattr(os, "pwrite", write)
    segment = begin(spare, clock, PIECE_BYTES + 3)
    assert make(spare) == 2
    assert max(size for _, size in written) == WRITE_BYTES
    assert spare.take(PIECE_BYTES + 3)
    assert segment.read_bytes() == bytes(PIECE_BYTES + 3)


def test_zeros_are_written_only_for_a_log_that_grows_slowly(spare: Spare, clock: Clock) -> None:
    """Zeros make the syncs of a slow log cheaper, while a fast log needs the disk's bandwidth."""
    segment_bytes = 2 * PIECE_BYTES
    for share, pieces in ((0.99, 1), (1.01, 2)):
        segment = begin(spare, clock, segment_bytes, share * segment_bytes / BYTES_PER_SECOND_MAX)
        assert make(spare) == pieces
        assert has_data(segment) == (pieces == 2)
        assert segment.stat().st_size == segment_bytes
        assert spare.take(segment_bytes)


@pytest.mark.parametrize(
    "step", ["pwrite", pytest.param("posix_fallocate", marks=pytest.mark.linux), "fsync", "rename"]
)
def test_an_io_error_discards_the_spare(
    spare: Spare, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    begin(spare, clock, PIECE_BYTES)
    with monkeypatch.context() as patch:
        patch.setattr(os, step, full)
        spare.write_piece()
    assert not spare.is_being_made
    assert not spare.take(1)
    assert [*tmp_path.iterdir()] == []
    spare.write_piece()
    assert [*tmp_path.iterdir()] == []


def fill(log: SegmentedLog, first: Index, last: Index) -> None:
    for index in range(first, last + 1):
        log.commit([LogBatch((LogWrite(1, 0, None, (entry(1, index, 1, b"x" * 100_000),)),))])


def test_the_log_continues_in_the_spare_and_recovery_deletes_an_unused_one(tmp_path: Path) -> None:
    SegmentedLog.create(tmp_path, Identity(CLUSTER, HOST, 1, 1))
    log = SegmentedLog(tmp_path)
    log.recover()
    assert log.prepare() is None
    fill(log, 1, 12)
    prepare(log)
    made = (tmp_path / "segment-00000003").stat().st_ino
    fill(log, 13, 24)
    assert (tmp_path / "segment-00000003").stat().st_ino == made
    prepare(log)
    assert (tmp_path / "segment-00000004").read_bytes() == bytes(1 << 20)
    log.close()
    (tmp_path / "spare").write_bytes(b"what a crash left")
    assert found_terms(tmp_path) == 24
    assert not (tmp_path / "segment-00000004").exists()
    assert not (tmp_path / "spare").exists()


def test_on_a_slow_disk_a_spare_takes_two_steps_of_one_sync(spare: Spare, clock: Clock, tmp_path: Path) -> None:
    clock.seconds += 1_000
    spare.begin(8 * PIECE_BYTES, tmp_path / "segment", True)
    spare.write_piece()
    assert not spare.take(1)
    assert not (tmp_path / "segment").exists()
    assert make(spare) == 1
    assert spare.take(8 * PIECE_BYTES)
    assert (tmp_path / "segment").read_bytes() == bytes(8 * PIECE_BYTES)


@pytest.mark.replaces_code
@pytest.mark.parametrize(("write_us", "segments"), [(SLOW_WRITE_US - 1, 11), (SLOW_WRITE_US, 2)])
def test_on_a_slow_disk_a_segment_lasts_for_many_blocks(tmp_path, monkeypatch, write_us, segments):
    monkeypatch.setattr("shardraft.storage.log.segment.now_us", lambda: 0)
    monkeypatch.setattr("shardraft.storage.log.log.now_us", lambda: write_us)
    SegmentedLog.create(tmp_path, Identity(CLUSTER, HOST, 1, 1))
    log = SegmentedLog(tmp_path)
    log.recover()
    fill(log, 1, 1)
    for index in range(2, 12):
        log.commit([LogBatch((LogWrite(1, 0, None, (entry(1, index, 1, b"x" * 1_200_000),)),))])
    assert segment_numbers(tmp_path)[-1] == segments
    log.close()
    assert found_terms(tmp_path) == 11
