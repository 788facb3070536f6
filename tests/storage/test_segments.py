"""Segments are started, emptied and deleted, and the log matches a model of its writes after any crash."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from unittest.mock import Mock

import attrs
import pytest

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.raft.entry import Entry
from shardraft.raft.ready import HardState, LogSummary, LogWrite
from shardraft.storage.log import segments
from shardraft.storage.log.log import SegmentedLog, StoredLog
from shardraft.storage.log.segment import PlacedBlock, Segment, Spare, segment_numbers, segment_path
from shardraft.types import Identity, Index, ShardId, Term
from tests.contracts.store_world import CLUSTER, HOST, entry

pytestmark = pytest.mark.replaces_code

SHARDS = (1, 2, 3, 4)
IDENTITY = Identity(CLUSTER, HOST, 1, 1)


@attrs.frozen
class ModelLog:
    """The expected log of one shard. ``entries`` start at ``base + 1``."""

    base: Index = 0
    base_term: Term = 0
    entries: tuple[Entry, ...] = ()
    hard_state: HardState = attrs.field(factory=HardState)

    @property
    def last(self) -> Index:
        return self.base + len(self.entries)

    @property
    def term(self) -> Term:
        return self.entries[-1].term if self.entries else self.base_term

    def stored(self) -> StoredLog:
        terms = tuple(one.term for one in self.entries)
        sizes = tuple(len(one.encoded) for one in self.entries)
        return StoredLog(self.hard_state, LogSummary(self.base + 1, self.base_term, terms, sizes))


Model = dict[ShardId, ModelLog]


@pytest.fixture
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES_MIN", 2048)
    monkeypatch.setattr(segments, "SEGMENT_BYTES_MAX", 8192)
    monkeypatch.setattr(segments, "HELD_BYTES_SPARE", 6144)
    monkeypatch.setattr(segments, "MOVED_ENTRIES_MAX", 3)
    monkeypatch.setattr(segments, "MOVED_BYTES_MAX", 1024)


@pytest.fixture
def log(tmp_path: Path, small_segments: None) -> Iterator[SegmentedLog]:
    (tmp_path / "log").mkdir()
    SegmentedLog.create(tmp_path / "log", IDENTITY)
    log = SegmentedLog(tmp_path / "log")
    log.recover()
    yield log
    log.close()


def batch(*writes: LogWrite, compactions: tuple[tuple[ShardId, Index, Term], ...] = ()) -> list[LogBatch]:
    return [LogBatch(writes, compactions)]


def fill(log: SegmentedLog, shard: ShardId, first: Index, last: Index, payload_bytes: int = 300) -> None:
    """Append the entries ``first`` to ``last``, one per commit."""
    for index in range(first, last + 1):
        log.commit(batch(LogWrite(shard, 0, None, (entry(shard, index, 1, b"x" * payload_bytes),))))


def numbers(log: SegmentedLog) -> list[int]:
    return segment_numbers(log.path)


def again(log: SegmentedLog, tmp_path: Path) -> dict[ShardId, StoredLog]:
    """Recover a copy of the log's current files, and return the shards' logs."""
    target = tmp_path / "again"
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(log.path, target)
    other = SegmentedLog(target)
    found = other.recover()
    other.close()
    return found


# Segments.


def test_a_full_segment_is_followed_by_another(log: SegmentedLog, tmp_path: Path) -> None:
    fill(log, 1, 1, 20)
    assert len(numbers(log)) > 2
    assert len(again(log, tmp_path)[1].summary.terms) == 20
    for index in range(1, 21):
        assert log.read_entries(1, index, index + 1, 1) == [entry(1, index, 1, b"x" * 300).encoded]


def test_a_block_larger_than_any_segment_gets_one_of_its_own(log: SegmentedLog, tmp_path: Path) -> None:
    large = entry(1, 1, 1, b"x" * 50_000)
    log.commit(batch(LogWrite(1, 0, None, (large,))))
    fill(log, 1, 2, 3)
    assert log.read_entries(1, 1, 2, 1) == [large.encoded]
    assert len(again(log, tmp_path)[1].summary.terms) == 3


def test_segments_grow_with_the_log(log: SegmentedLog) -> None:
    fill(log, 1, 1, 300)
    sizes = [path.stat().st_size for path in sorted(log.path.glob("segment-*"))]
    assert sizes == sorted(sizes)
    assert sizes[0] == 2048
    assert sizes[-1] == 8192


def test_a_segment_is_deleted_once_no_log_needs_it(log: SegmentedLog, tmp_path: Path) -> None:
    fill(log, 1, 1, 30)
    before = numbers(log)
    log.commit(batch(compactions=((1, 30, 1),)))
    fill(log, 1, 31, 31)
    assert not {*before[:-1]} & {*numbers(log)}
    assert again(log, tmp_path)[1].summary.first_index == 31


@pytest.mark.linux
def test_an_empty_commit_deletes_unneeded_segments(log: SegmentedLog, tmp_path: Path) -> None:
    fill(log, 1, 1, 30)
    log.commit(batch(compactions=((1, 30, 1),)))
    newest = numbers(log)[-1]
    assert log.has_unneeded()
    log.commit([])
    assert not log.has_unneeded()
    assert numbers(log) == [newest]
    assert log.held_bytes == segment_path(log.path, newest).stat().st_size
    placed = log.begin_commit([])
    assert placed is not None
    assert again(log, tmp_path)[1].summary.first_index == 31


def open_segments(log: SegmentedLog) -> int:
    """Count the distinct open segment files of this log. Other tests may have left their own files open."""
    links = (Path("/proc/self/fd", fd) for fd in os.listdir("/proc/self/fd"))
    return len({os.readlink(link) for link in links if link.exists() and f"{log.path}/segment-" in os.readlink(link)})


@pytest.mark.heavy
@pytest.mark.linux
def test_a_long_log_has_few_files_open(log: SegmentedLog) -> None:
    fill(log, 1, 1, 400)
    assert len(numbers(log)) > 2 * segments.READ_OPEN_MAX
    for _ in range(2):
        seal = log.prepare()
        while seal is not None:
            seal()
            seal = log.prepare()
        assert open_segments(log) == 1
        for first in (1, 200, 1):
            for index in range(first, 401):
                assert log.read_entries(1, index, index + 1, 1) == [entry(1, index, 1, b"x" * 300).encoded]
        assert open_segments(log) == 1 + segments.READ_OPEN_MAX
        log.recover()
    log.commit(batch(compactions=((1, 400, 1),)))
    log.commit([])
    assert open_segments(log) == 1


def test_an_idle_shards_hard_state_and_base_survive_the_deletion_of_old_segments(
    log: SegmentedLog, tmp_path: Path
) -> None:
    """The hard state is committed only once, in the first segment, so each later head must repeat it."""
    log.commit(batch(LogWrite(2, 0, None, (entry(2, 1, 5),), HardState(5, 3, 1)), compactions=((2, 1, 5),)))
    fill(log, 1, 1, 30)
    log.commit(batch(compactions=((1, 30, 1),)))
    fill(log, 1, 31, 32)
    assert numbers(log)[0] > 1
    assert again(log, tmp_path)[2] == StoredLog(HardState(5, 3, 1), LogSummary(2, 5))


def test_a_removed_shard_stays_removed_after_its_removal_item_is_deleted(log: SegmentedLog, tmp_path: Path) -> None:
    fill(log, 2, 1, 3, payload_bytes=10)
    fill(log, 1, 1, 1)
    log.remove(2)
    fill(log, 1, 2, 60)
    log.commit(batch(compactions=((1, 40, 1),)))
    fill(log, 1, 61, 62)
    assert 2 not in again(log, tmp_path)


def test_entries_of_a_cold_shard_are_moved_so_that_segments_can_be_deleted(log: SegmentedLog, tmp_path: Path) -> None:
    for index in range(1, 201):
        write = LogWrite(1, 0, None, (entry(1, index, 1, b"x" * 300),))
        cold = (LogWrite(2, 0, None, (entry(2, index // 20, 1, b"y"),)),) if index % 20 == 0 else ()
        log.commit(batch(write, *cold, compactions=((1, index - 5, 1),) if index > 5 else ()))
    held = sum(path.stat().st_size for path in log.path.glob("segment-*"))
    assert held <= 2 * 3000 + 6144 + 3 * 2048
    assert numbers(log)[0] > 10
    assert len(again(log, tmp_path)[2].summary.terms) == 10
    assert log.read_entries(2, 1, 11, 1 << 20) == [entry(2, index, 1, b"y").encoded for index in range(1, 11)]


@pytest.mark.heavy
def test_moving_entries_resumes_after_a_restart(log: SegmentedLog, tmp_path: Path) -> None:
    for index in range(1, 41):
        fill(log, 2, index, index, payload_bytes=10)
        fill(log, 1, index, index)
    for index in range(1, 61):
        compactions = ((1, index, 1),) if index <= 40 else ()
        log.commit(batch(LogWrite(1, 0, None, (), HardState(1, 1, index)), compactions=compactions))
        assert len(log.recover()[2].summary.terms) == 40
    assert numbers(log)[0] > 3
    assert log.read_entries(2, 1, 41, 1 << 20) == [entry(2, n, 1, b"x" * 10).encoded for n in range(1, 41)]


def test_a_segment_is_released_only_once_with_several_blocks_in_flight(log: SegmentedLog, tmp_path: Path) -> None:
    fill(log, 1, 1, 20)
    first = numbers(log)[0]

    def begin(index: Index) -> PlacedBlock:
        placed = log.begin_commit(batch(compactions=((1, index, 1),)))
        assert placed is not None
        placed.segment.write(placed)
        return placed

    in_flight = [begin(10), begin(11)]
    assert log.end_commit(in_flight.pop(0)) is None
    in_flight.append(begin(12))
    assert first in in_flight[-1].released
    in_flight.append(begin(13))
    assert log.end_commit(in_flight.pop(0)) is None
    in_flight.append(begin(14))
    assert first not in in_flight[-1].released
    assert first in numbers(log)
    removals = [log.end_commit(block) for block in in_flight]
    for remove in removals:
        if remove is not None:
            remove()
    assert first not in numbers(log)
    assert again(log, tmp_path)[1].summary.first_index == 15


@contextmanager
def failing(log, owner, name):
    """Make a function fail, and expect the block to raise an error after which the log refuses all writes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, Mock(side_effect=OSError(errno.EIO, "bad sector")))
        with pytest.raises(StorageError, match="bad sector"):
            yield
    with pytest.raises(StorageError, match="bad sector"):
        log.commit([])


def begin_second_segment(log):
    """Commit two entries, each in its own segment, and leave the first segment unsealed."""
    fill(log, 1, 1, 2, payload_bytes=1500)
    assert log._open.segments.needs_seal


def test_a_failed_seal_stops_the_log_and_loses_nothing(log, tmp_path):
    begin_second_segment(log)
    with failing(log, Segment, "seal"):
        log.prepare()()
    assert len(again(log, tmp_path)[1].summary.terms) == 2


def test_a_failed_deletion_of_a_segment_stops_the_log_and_loses_nothing(log, tmp_path):
    fill(log, 1, 1, 20)
    log.commit(batch(compactions=((1, 15, 1),)))
    with failing(log, Path, "unlink"):
        log.commit([])
    assert len(again(log, tmp_path)[1].summary.terms) == 5


def test_a_failed_move_of_entries_stops_the_log_and_loses_nothing(log, tmp_path):
    fill(log, 1, 1, 2)
    with failing(log, type(log._open.mover), "add_moves"):
        fill(log, 1, 3, 3)
    assert len(again(log, tmp_path)[1].summary.terms) == 2


# Missing and damaged segments.


@pytest.mark.parametrize(("kept_bytes", "reason"), [(0, "has 1 blocks and had 2"), (600, "nothing but a seal")])
def test_a_lost_block_of_an_unsealed_segment_is_not_taken_for_torn(log, tmp_path, kept_bytes, reason):
    path = segment_path(log.path, numbers(log)[0])
    empty = path.read_bytes()
    begin_second_segment(log)
    path.write_bytes(path.read_bytes()[: len(empty.rstrip(b"\0")) + kept_bytes].ljust(len(empty), b"\0"))
    with pytest.raises(StorageError, match=reason):
        again(log, tmp_path)


@pytest.mark.parametrize("lost", [0, 1, -1])
def test_a_missing_segment_is_detected(log: SegmentedLog, lost: int) -> None:
    fill(log, 1, 1, 20)
    seal = log.prepare()
    assert seal is not None
    seal()
    path = sorted(log.path.glob("segment-*"))[lost]
    path.unlink()
    with pytest.raises(StorageError, match=f"{path} is missing, the log of this host needs it"):
        log.recover()


def test_damage_at_the_end_of_an_older_segment_is_not_mistaken_for_a_torn_block(log: SegmentedLog) -> None:
    fill(log, 1, 1, 20)
    path = sorted(log.path.glob("segment-*"))[0]
    content = path.read_bytes()
    end = len(content.rstrip(b"\0"))
    in_the_seal = content[: end - 1] + bytes([content[end - 1] ^ 1]) + content[end:]
    without_a_block = content[: end - 400] + bytes(len(content) - end + 400)
    for damaged in (in_the_seal, without_a_block, content[:900]):
        path.write_bytes(damaged)
        with pytest.raises(StorageError, match=f"{path}"):
            log.recover()


# Random operations and crashes.


class Crashes:
    """Copies the log's directory after random write steps, to capture what a crash at that point would leave."""

    def __init__(self, directory: Path, target: Path, random: Random, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._target = target
        self._random = random
        self._kept: list[Path] = []
        self._is_watching = False
        for name in ("_write", "remove"):
            patch.setattr(Segment, name, self._followed(getattr(Segment, name)))
        patch.setattr(Spare, "_make_piece", self._followed(Spare._make_piece))
        patch.setattr(Segment, "create", self._followed(Segment.create))

    def _followed(self, step: Callable[..., object]) -> Callable[..., object]:
        def followed(*arguments: object) -> object:
            result = step(*arguments)
            if self._is_watching and self._random.random() < 0.5:
                self._kept.append(self._target / f"crash-{len(self._kept)}")
                shutil.copytree(self._directory, self._kept[-1])
            return result

        return followed

    @contextmanager
    def captured(self) -> Iterator[list[Path]]:
        """Yield the list of the copies made during the ``with`` block. The caller deletes them."""
        self._kept = []
        self._is_watching = True
        yield self._kept
        self._is_watching = False


def change(random: Random, model: Model, log: SegmentedLog) -> list[Model]:
    """Apply a random operation to the log. Returns the models that a crash may leave; the last is the final one."""
    shard = random.choice(SHARDS)
    kind = random.random()
    if kind < 0.03 and shard in model:
        log.remove(shard)
        return [{other: shard_model for other, shard_model in model.items() if other != shard}]
    if kind < 0.07:
        shard_model = model.get(shard, ModelLog())
        index, term = (
            random.randint(max(0, shard_model.last - 8), shard_model.last + 8),
            shard_model.term + random.randint(0, 1),
        )
        hard_state = log.reset(shard, index, term)
        return [model | {shard: ModelLog(index, term, (), hard_state)}]
    if kind < 0.5:
        return several_blocks(random, model, log)
    batches, model = some_batches(random, model)
    log.commit(batches)
    prepare_something(random, log)
    return [model]


def prepare_something(random: Random, log: SegmentedLog) -> None:
    """Run the log's next background step, with a probability of one half."""
    if random.random() < 0.5 and (job := log.prepare()) is not None:
        job()


def some_batches(random: Random, model: Model) -> tuple[list[LogBatch], Model]:
    batches = []
    for _ in range(random.randint(1, 3)):
        made, model = one_batch(random, model)
        batches.append(made)
    return batches, model


def several_blocks(random: Random, model: Model, log: SegmentedLog) -> list[Model]:
    """Begin several blocks, write them in random order, and return the model after each block."""
    placed: list[PlacedBlock] = []
    models: list[Model] = []
    for _ in range(random.randint(1, 5)):
        batches, following = some_batches(random, model)
        begun = log.begin_commit(batches)
        if begun is None:
            if not placed:
                log.commit(batches)
                models.append(following)
            break
        placed.append(begun)
        model = following
        models.append(model)
    for block in random.sample(placed, len(placed)):
        prepare_something(random, log)
        block.segment.write(block)
    for block in placed:
        if (removal := log.end_commit(block)) is not None:
            removal()
    return models


def one_batch(random: Random, model: Model) -> tuple[LogBatch, Model]:
    writes: list[LogWrite] = []
    compactions: list[tuple[ShardId, Index, Term]] = []
    for shard in random.sample(SHARDS, random.randint(1, len(SHARDS))):
        if shard == SHARDS[-1] and random.random() < 0.9:
            continue  # The last shard rarely writes.
        shard_model = model.get(shard, ModelLog())
        truncate_from, term = None, max(shard_model.term, 1)
        if shard_model.entries and random.random() < 0.1:
            truncate_from, term = random.randint(shard_model.base + 1, shard_model.last), term + 1
            shard_model = attrs.evolve(shard_model, entries=shard_model.entries[: truncate_from - shard_model.base - 1])
        count = random.choice((0, 1, 1, 1, 5))
        added = tuple(
            entry(shard, shard_model.last + n, term, random.randbytes(random.choice((5, 60, 400))))
            for n in range(1, count + 1)
        )
        hard_state = HardState(term, random.randint(1, 3), shard_model.base) if random.random() < 0.5 else None
        writes.append(LogWrite(shard, 0, truncate_from, added, hard_state))
        shard_model = attrs.evolve(
            shard_model, entries=shard_model.entries + added, hard_state=hard_state or shard_model.hard_state
        )
        if shard_model.entries and random.random() < 0.25 and shard != SHARDS[-1]:
            index = random.randint(shard_model.base + 1, shard_model.last)
            base_term = shard_model.entries[index - shard_model.base - 1].term
            compactions.append((shard, index, base_term))
            shard_model = attrs.evolve(
                shard_model, base=index, base_term=base_term, entries=shard_model.entries[index - shard_model.base :]
            )
        if shard_model != ModelLog() or shard in model:
            model = model | {shard: shard_model}
    return LogBatch(tuple(writes), tuple(compactions)), model


def stored(model: Model) -> dict[ShardId, StoredLog]:
    return {shard: shard_model.stored() for shard, shard_model in model.items()}


def check_reads(log: SegmentedLog, model: Model) -> None:
    for shard, shard_model in model.items():
        if shard_model.entries:
            found = log.read_entries(shard, shard_model.base + 1, shard_model.last + 1, 1 << 30)
            assert found == [one.encoded for one in shard_model.entries]


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(12))
def test_the_log_matches_its_model_after_any_crash(
    log: SegmentedLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    crashes = Crashes(log.path, tmp_path, random, monkeypatch)
    model: Model = {}
    for step in range(80):
        with crashes.captured() as captured:
            passed = [model, *change(random, model, log)]
        model = passed[-1]
        check_reads(log, model)
        for directory in captured:
            crashed = SegmentedLog(directory)
            found = crashed.recover()
            possible = [one for one in passed if found == stored(one)]
            assert possible, f"step {step}"
            check_reads(crashed, possible[0])
            crashed.close()
            shutil.rmtree(directory)
        if random.random() < 0.1:
            assert log.recover() == stored(model)
            check_reads(log, model)
    assert numbers(log)[-1] > 5, "many segments were met"
    assert numbers(log)[0] > 1, "and deleted"
