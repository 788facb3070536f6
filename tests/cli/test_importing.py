"""The outcome that an import reports for each key when some writes fail, and the order of duplicate keys."""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from shardraft.bulk import directories, importing
from shardraft.bulk.directories import files_below, records_of_directory
from shardraft.bulk.formats import records_of_file
from shardraft.bulk.importing import (
    BYTES_IN_FLIGHT_MAX,
    CHUNK_RECORDS_MAX,
    CHUNKS_IN_FLIGHT_MAX,
    NOT_WRITTEN,
    UNKNOWN,
    Import,
    Pipe,
)
from shardraft.bulk.records import BadRecord, FileReading, ImportWarnings, Record
from shardraft.errors import (
    DeadlineExceeded,
    InvalidArgument,
    PartialWrite,
    SessionExpired,
    ShardraftError,
    TooLarge,
    Unavailable,
)

pytestmark = pytest.mark.trio


class Keys:
    """A fake router, because a real cluster cannot fail on demand. ``refuse`` returns the error for a key, or None."""

    def __init__(self, refuse: Callable[[bytes], ShardraftError | None] = lambda _key: None) -> None:
        self.values: dict[bytes, bytes] = {}
        self.calls = 0
        self.in_flight = 0
        self.most_in_flight = 0
        self._refuse = refuse

    async def put_many(self, items: Mapping[bytes, bytes], ttl_seconds: float | None) -> dict[bytes, int]:
        for key in items:
            if isinstance(self._refuse(key), InvalidArgument | TooLarge):
                raise self._refuse(key) or AssertionError
        self.calls += 1
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        await trio.testing.wait_all_tasks_blocked()
        self.in_flight -= 1
        errors = {key: error for key in items if (error := self._refuse(key)) is not None}
        self.values |= {key: value for key, value in items.items() if key not in errors}
        if errors:
            raise PartialWrite(
                {key: 1 for key in items if key not in errors},
                {key: error for key, error in errors.items() if error.applied == "no"},
                {key: error for key, error in errors.items() if error.applied == "unknown"},
            )
        return dict.fromkeys(items, 1)


async def import_into(router: Any, records: Iterator[Any]) -> Import:
    task = Import(each if isinstance(each, BadRecord) else Record(*each) for each in records)
    with trio.fail_after(30):
        await task.run(router)
    return task


def numbered(count: int) -> Iterator[Any]:
    return iter([(b"key-%d" % number, b"value-%d" % number) for number in range(count)])


async def test_everything_is_written_in_chunks() -> None:
    router = Keys()
    task = await import_into(router, numbered(10_000))
    assert (task.written, task.records_read, task.failures, task.stopped) == (10_000, 10_000, {}, None)
    assert router.values == dict(numbered(10_000))
    assert router.calls < 100


async def test_no_more_chunks_are_in_flight_than_the_limit() -> None:
    router = Keys()
    await import_into(router, numbered(10_000))
    assert router.most_in_flight == CHUNKS_IN_FLIGHT_MAX


async def test_large_values_make_small_chunks() -> None:
    router = Keys()
    await import_into(router, iter([(b"key-%d" % number, bytes(200 << 10)) for number in range(20)]))
    assert router.calls == 10


async def test_no_more_bytes_are_in_flight_than_the_limit() -> None:
    router = Keys()
    sizes = [BYTES_IN_FLIGHT_MAX // 4] * 20 + [2 * BYTES_IN_FLIGHT_MAX]
    await import_into(router, iter([(b"%2d" % number, bytes(size - 2)) for number, size in enumerate(sizes)]))
    assert len(router.values) == 21
    assert router.most_in_flight == 4


async def test_the_last_value_of_a_duplicate_key_wins() -> None:
    router = Keys()
    records = [(b"key-%d" % (number % 7), b"%d" % number) for number in range(5000)]
    task = await import_into(router, iter(records))
    assert router.values == dict(records)
    assert task.records_read == 5000


async def test_a_record_that_is_too_large_does_not_stop_the_others() -> None:
    router = Keys(lambda key: TooLarge("too large") if key == b"key-3" else None)
    task = await import_into(router, numbered(500))
    assert task.written == 499
    assert task.failures == {b"key-3": (NOT_WRITTEN, "too large")}
    assert (task.exit_code, task.stopped) == (2, None)


async def test_an_unavailable_cluster_stops_the_import() -> None:
    router = Keys(lambda _key: Unavailable("nobody answers"))
    task = await import_into(router, numbered(100_000))
    assert task.written == 0
    assert task.records_read == len(task.failures) <= CHUNKS_IN_FLIGHT_MAX * importing.CHUNK_RECORDS_MAX
    assert str(task.stopped) == "nobody answers"
    assert task.exit_code == 3


async def test_written_not_written_and_unknown_keys_are_distinguished() -> None:
    fates: dict[bytes, ShardraftError] = {
        b"key-1": DeadlineExceeded("late"),
        b"key-2": DeadlineExceeded("late", applied="unknown"),
        b"key-3": SessionExpired(),
    }
    task = await import_into(Keys(fates.get), numbered(10))
    assert task.written == 7
    assert {key: outcome for key, (outcome, _) in task.failures.items()} == {
        b"key-1": NOT_WRITTEN,
        b"key-2": UNKNOWN,
        b"key-3": UNKNOWN,
    }
    assert (task.count(NOT_WRITTEN), task.count(UNKNOWN)) == (1, 2)
    assert task.exit_code == 4
    outcomes = [json.loads(line) for line in task.failure_lines()]
    assert {"key": "key-1", "outcome": "not written", "reason": "late"} in outcomes


async def test_a_bad_record_does_not_stop_the_others() -> None:
    router = Keys()
    task = await import_into(router, iter([(b"a", b"1"), BadRecord(4, "not JSON"), (b"c", b"3")]))
    assert router.values == {b"a": b"1", b"c": b"3"}
    assert (task.exit_code, task.stopped) == (2, None)
    assert list(map(json.loads, task.failure_lines())) == [{"line": 4, "outcome": NOT_WRITTEN, "reason": "not JSON"}]


async def test_the_import_stops_after_too_many_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "FAILURES_MAX", 5)
    task = await import_into(Keys(), iter([BadRecord(1, "not JSON")] * 50))
    assert (task.records_read, str(task.stopped)) == (5, "5 records have failed")


async def test_duplicate_detection_tracks_a_limited_number_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "KEYS_REMEMBERED_MAX", 1)
    warnings = ImportWarnings()
    assert len(list(importing.prepared([Record(b"a", b""), Record(b"b", b"")] * 2, b"", None, warnings))) == 4
    assert list(warnings.lines()) == ["left out: values that a later record of the same key replaces (1): a"]


async def test_a_file_is_stored_under_its_path_in_the_directory(tmp_path: Path) -> None:
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "a.bin").write_bytes(b"\xff\x00")
    (tmp_path / "b").write_bytes(b"")
    files = sorted(files_below(tmp_path, (), ImportWarnings()))
    assert list(records_of_directory(files)) == [Record(b"b", b""), Record(b"deep/a.bin", b"\xff\x00")]


@pytest.mark.parametrize("parent", ["", "mounts/app/"])
async def test_a_kubernetes_volume_is_read_as_its_users_see_it(tmp_path: Path, parent: str) -> None:
    volume, warnings = tmp_path / parent, ImportWarnings()
    for name in ("..old/pool", "..new/pool", "..new/tls/ca.crt", "other mount"):
        (volume / name).parent.mkdir(parents=True, exist_ok=True)
        (volume / name).write_text(name)
    for name, target in (("..data", "..new"), ("pool", "..data/pool"), ("tls", "..data/tls")):
        (volume / name).symlink_to(target)
    found = {key.decode(): value for key, value, _ in records_of_directory(files_below(tmp_path, (), warnings))}
    expected = {"pool": b"..new/pool", "tls/ca.crt": b"..new/tls/ca.crt", "other mount": b"other mount"}
    assert found == {parent + name: value for name, value in expected.items()}
    assert list(warnings.lines()) == []


async def test_a_missing_or_oversized_file_is_one_failed_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directories, "FILE_BYTES_MAX", 3)
    (tmp_path / "large").write_bytes(b"1234")
    (tmp_path / "small").write_bytes(b"123")
    files = [(name, tmp_path / name) for name in ("gone", "large", "small")]
    router = Keys()
    task = await import_into(router, records_of_directory(files))
    assert router.values == {b"small": b"123"}
    assert task.failures == {
        b"gone": (NOT_WRITTEN, "the file cannot be read: No such file or directory"),
        b"large": (NOT_WRITTEN, "a file of 4 bytes exceeds the limit of 3"),
    }
    assert (task.stopped, task.exit_code) == (None, 2)


async def test_a_directory_that_cannot_be_listed_is_an_error_and_not_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open" / "file").write_bytes(b"1")
    (tmp_path / "link").symlink_to("open/file")
    assert list(files_below(tmp_path, (), ImportWarnings())) == [("open/file", tmp_path / "open" / "file")]
    # Mock the error, because tests may run as root, which ignores permissions.
    scandir = os.scandir

    def refusing(path: str) -> object:
        if Path(path).name == "open":
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refusing)
    with pytest.raises(PermissionError):
        list(files_below(tmp_path, (), ImportWarnings()))


@pytest.mark.trio
async def test_writes_go_on_while_a_pipe_pauses_and_a_cancellation_ends_the_wait():
    reader, writer = os.pipe()
    os.write(writer, b"".join(b'{"key": "%d", "value": ""}\n' % number for number in range(CHUNK_RECORDS_MAX + 1)))
    task = Import(records_of_file(io.BufferedReader(Pipe(reader)), FileReading()), may_pause=True)

    class Router:
        async def put_many(self, items, ttl_seconds):
            await trio.lowlevel.checkpoint()
            scope.cancel()

    with trio.CancelScope() as scope:
        await task.run(Router())
    os.close(reader)
    os.close(writer)
    assert task.written == CHUNK_RECORDS_MAX
