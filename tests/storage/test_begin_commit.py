"""``begin_commit`` accepts small commits on the main loop, and leaves slow ones to the log thread."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardraft.host.turn import LogBatch
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.log.log import SegmentedLog
from shardraft.storage.log.segment import PlacedBlock
from shardraft.storage.log.shard_logs import ShardLogs
from shardraft.types import Index
from tests.contracts.store_world import entry
from tests.storage.test_interrupted_writes import commit, make_log, write_of


@pytest.fixture
def log(tmp_path: Path) -> Iterator[SegmentedLog]:
    log = make_log(tmp_path / "log")
    yield log
    log.close()


def begin(log: SegmentedLog, index: Index, payload_bytes: int) -> PlacedBlock | None:
    return log.begin_commit([LogBatch((write_of(1, index, b"x" * payload_bytes),))])


@pytest.mark.replaces_code
def test_a_commit_above_the_limit_is_left_for_the_thread(log: SegmentedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    at_most = len(entry(1, 1, 1, b"x" * 100).encoded)
    monkeypatch.setattr("shardraft.storage.log.log.LOOP_BLOCK_BYTES_MAX", at_most)
    assert begin(log, 1, 101) is None
    assert begin(log, 1, 100) is not None


def test_a_commit_that_needs_a_new_segment_is_left_for_the_thread(log: SegmentedLog) -> None:
    commit(log, write_of(1, 1, b"x" * 900_000))
    assert begin(log, 2, 200_000) is None
    commit(log, write_of(1, 2, b"x" * 200_000))
    assert begin(log, 3, 200_000) is not None


def test_commits_are_left_for_the_thread_as_long_as_entries_are_to_be_moved(log: SegmentedLog) -> None:
    for index in range(1, 201):
        cold = (write_of(2, index // 8, b"cold"),) if index % 8 == 0 else ()
        commit(log, write_of(1, index, b"x" * 100_000), *cold)
    commit(log, compact=(1, 200))
    assert begin(log, 201, 10) is None
    for term in range(1, 20):
        commit(log, LogWrite(1, 0, None, (), HardState(term, 1, 200)))
    assert begin(log, 201, 10) is not None


def remembered(logs: ShardLogs) -> dict[int, Any]:
    shards = {
        shard: (log.last, list(log.positions), list(log.sizes), list(log.terms), log.live_bytes, log.hard_state)
        for shard, log in logs.logs.items()
    }
    return shards | {0: (logs.live_bytes, logs._ranges)}


def test_the_index_after_commits_equals_the_index_built_from_their_blocks(log: SegmentedLog) -> None:
    """A commit that only appends updates the index from its writes, while recovery always parses the blocks."""
    random, lasts, found = Random(1), dict.fromkeys((1, 2, 3), 0), ShardLogs()
    for turn in range(1, 60):
        batches = []
        for _ in range(random.randint(1, 3)):
            writes = []
            for shard in random.sample(sorted(lasts), random.randint(1, 3)):
                first, count = lasts[shard] + 1, random.randint(0, 3)
                truncated = first - 1 if turn % 7 == 0 and first > 1 else None
                indexes = range(truncated or first, first + count)
                new = tuple(entry(shard, index, turn, b"x" * index) for index in indexes)
                hard_state = HardState(turn, 1, lasts[shard]) if not new or random.random() < 0.5 else None
                writes.append(LogWrite(shard, 0, truncated, new, hard_state))
                lasts[shard] += count
            batches.append(LogBatch(tuple(writes)))
        placed = log.begin_commit(batches)
        assert placed is not None
        found.apply_block(placed.segment.number, placed.begin, placed.body)
        placed.segment.write(placed)
        log.end_commit(placed)
    assert log._open is not None
    assert remembered(log._open.logs) == remembered(found)
