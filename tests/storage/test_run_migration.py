"""Legacy runs, from early builds of 0.1.0, are merged into the main tree at startup, and a crash loses none of them."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from pathlib import Path
from random import Random

import pytest

from shardraft.kv.commands import Stored
from shardraft.kv.records import encode_record
from shardraft.storage.environment import Cursor
from shardraft.storage.layout import RUNS_KEY, shard_key
from shardraft.storage.state import runs as runs_module
from shardraft.storage.state.runs import Row
from shardraft.storage.state.writing import StateEnvironment
from tests.contracts.store_world import scanned

Table = dict[bytes, Stored]


def legacy_list(runs: tuple[int, ...]) -> bytes:
    """Encode a list of runs in format 2: checksum, format, kind, count, and one byte per run."""
    body = struct.pack("<BBH", 2, 18, len(runs)) + bytes(runs).ljust(8, b"\0")
    return struct.pack("<I", zlib.crc32(body)) + body


def make_runs(path: Path, seed: int) -> Table:
    """Create a state with a main tree and three legacy runs. Returns the values that reads must find."""
    random, table = Random(seed), {}
    environment = StateEnvironment(path, 1 << 30, create=True)
    with environment.writing() as transaction:
        for number, name in enumerate((b"keys", b"run9", b"run0", b"run4")):
            for key in random.sample([b"%03d" % number for number in range(300)], 200):
                is_deleted = number > 0 and random.random() < 0.3
                stored = Stored(number + 1, random.randbytes(9))
                record = b"" if is_deleted else encode_record(key, stored)
                transaction.put(shard_key(1) + key, record, db=environment.database(name))
                table.pop(key, None)
                if not is_deleted:
                    table[key] = stored
        transaction.put(RUNS_KEY, legacy_list((4, 0, 9)), db=environment.database(b"meta"))
    environment.close()
    return table


def found_in(environment: StateEnvironment) -> Table:
    return dict(scanned(environment, 1))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("records_max", "part_bytes"), [(7, 1 << 20), (1_000, 60)])
def test_legacy_runs_are_merged_into_the_main_tree_in_several_transactions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, records_max: int, part_bytes: int
) -> None:
    merged: list[int] = []
    put_rows = runs_module.put_rows

    def counting(cursor: Cursor, rows: Sequence[Row]) -> None:
        merged.append(len(rows))
        put_rows(cursor, rows)

    monkeypatch.setattr(runs_module, "put_rows", counting)
    monkeypatch.setattr(runs_module, "PART_ROWS_MAX", records_max)
    monkeypatch.setattr(runs_module, "PART_BYTES", part_bytes)
    table = make_runs(tmp_path, seed)
    environment = StateEnvironment(tmp_path, 1 << 30)
    assert found_in(environment) == table
    assert environment.runs_bytes() == 0
    assert len(merged) > 20, "it is done in parts"
    environment.close()
    again = StateEnvironment(tmp_path, 1 << 30)
    assert found_in(again) == table
    again.close()


@pytest.mark.parametrize("steps", [1, 2, 20, 60])
def test_an_interrupted_migration_restarts_and_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    monkeypatch.setattr(runs_module, "PART_ROWS_MAX", 7)
    table = make_runs(tmp_path, 5)
    put_rows, left = runs_module.put_rows, [steps]

    def ending(*arguments: object) -> None:
        left[0] -= 1
        if not left[0]:
            raise KeyboardInterrupt
        put_rows(*arguments)  # type: ignore[arg-type]

    with monkeypatch.context() as patch:
        patch.setattr(runs_module, "put_rows", ending)
        with pytest.raises(KeyboardInterrupt):
            StateEnvironment(tmp_path, 1 << 30)
    environment = StateEnvironment(tmp_path, 1 << 30)
    assert found_in(environment) == table
    environment.close()
