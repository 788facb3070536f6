"""The work of ``shardraft import``: records in, chunks out, several chunks in flight, and what became of each key."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from shardraft.bulk.directories import EXCLUDED, is_excluded
from shardraft.bulk.records import BadRecord, ImportWarnings, Record, UnreadableSource, fields_of
from shardraft.errors import Conflict, InvalidArgument, PartialWrite, ShardraftError
from shardraft.reporting import EXIT_UNKNOWN, exit_code_of, line_of
from shardraft_router.core.limits import RouterLimits, check_puts, ttl_ms_of

if TYPE_CHECKING:
    from shardraft_router import Router

Chunk: TypeAlias = dict[bytes, tuple[bytes, float | None]]
"""The value and the time to live of each key."""
Culprit: TypeAlias = bytes | tuple[int, int]
"""A key, or the line and the number of what is no record."""

NOT_WRITTEN: Final = "not written"
UNKNOWN: Final = "unknown"

CHUNK_RECORDS_MAX: Final = 128
CHUNK_BYTES_MAX: Final = 256 << 10
"""Keys and values of one ``put_many``; a larger record goes alone."""
CHUNKS_IN_FLIGHT_MAX: Final = 16
"""At this many the source is not read any further, so memory is bounded whatever its size."""
BYTES_IN_FLIGHT_MAX: Final = CHUNKS_IN_FLIGHT_MAX * CHUNK_BYTES_MAX
"""The same for keys and values, unless one chunk alone has more: what waits behind too much misses its deadline."""
KEYS_REMEMBERED_MAX: Final = 500_000
"""A key that occurs twice is reported if it is among so many first ones."""
FAILURES_MAX: Final = 100_000
"""After so many records that failed the import stops: something is wrong with the whole source."""


class Import:
    """One import: ``written`` keys with ``bytes_written``, and of each other key in ``failures`` (outcome, reason)."""

    def __init__(self, records: Iterator[Record | BadRecord]) -> None:
        self.written = 0
        self.bytes_written = 0
        self.taken = 0
        self.failures: dict[Culprit, tuple[str, str]] = {}
        self.exit_code = 0
        self.stopped: Exception | None = None
        self._records = records
        self.advance: Callable[[int], None] = lambda _bytes: None
        self._turn = trio.Lock()
        self._in_flight: set[bytes] = set()
        self._bytes_in_flight = 0
        self._landed = trio.lowlevel.ParkingLot()

    def count(self, outcome: str) -> int:
        """How many keys ended with ``outcome``: ``NOT_WRITTEN`` or ``UNKNOWN``."""
        return sum(each == outcome for each, _ in self.failures.values())

    def failure_lines(self) -> Iterator[bytes]:
        """One JSON line for each key that failed."""
        for what, (outcome, reason) in self.failures.items():
            named = fields_of(what) if isinstance(what, bytes) else {"line": what[0]}
            line = {**named, "outcome": outcome, "reason": reason}
            yield json.dumps(line, ensure_ascii=False).encode(errors="replace") + b"\n"

    async def run(self, router: Router) -> None:
        """Take all records and write them; returns when every one taken is accounted for."""
        async with trio.open_nursery() as nursery:
            for _ in range(CHUNKS_IN_FLIGHT_MAX):
                nursery.start_soon(self._work, router)

    async def _work(self, router: Router) -> None:
        while True:
            # The lock keeps chunks in the order of the source: of two chunks with one key the later lands later.
            async with self._turn:
                chunk = self._take_chunk()
                size = sum(len(key) + len(value) for key, (value, _) in chunk.items())
                while not self._has_room(size) or not self._in_flight.isdisjoint(chunk):
                    await self._landed.park()
                self._in_flight.update(chunk)
                self._bytes_in_flight += size
            if not chunk:
                return
            await self._write_chunk(router, chunk)
            self._in_flight.difference_update(chunk)
            self._bytes_in_flight -= size
            self._landed.unpark_all()

    def _has_room(self, size: int) -> bool:
        return not self._in_flight or self._bytes_in_flight + size <= BYTES_IN_FLIGHT_MAX

    def rehearse(self, show: Callable[[bytes, bytes, float | None], None]) -> None:
        """Account for all records as a cluster with the default limits would, and write none."""
        limits = RouterLimits()
        while chunk := self._take_chunk():
            for key, (value, ttl_seconds) in chunk.items():
                try:
                    check_puts([key], [value], limits)
                    if ttl_seconds is not None:
                        ttl_ms_of(ttl_seconds)
                except ShardraftError as error:
                    self._failed(key, NOT_WRITTEN, error)
                else:
                    show(key, value, ttl_seconds)
                    self._succeeded(key, value)

    def _take_chunk(self) -> Chunk:
        chunk: Chunk = {}
        size = 0
        while self.stopped is None and len(chunk) < CHUNK_RECORDS_MAX and size < CHUNK_BYTES_MAX:
            try:
                record = next(self._records)
            except StopIteration:
                break
            except (UnreadableSource, OSError) as error:  # What was read before is written, and counted.
                self.stopped = error
                break
            self.taken += 1
            if isinstance(record, BadRecord):
                self._failed((record.line, self.taken), NOT_WRITTEN, InvalidArgument(record.reason))
            elif isinstance(record.value, ShardraftError):
                self._failed(record.key, NOT_WRITTEN, record.value)
            else:
                chunk[record.key] = (record.value, record.ttl_seconds)
                size += len(record.key) + len(record.value)
        return chunk

    async def _write_chunk(self, router: Router, chunk: Chunk) -> None:
        """One call for each time to live; the router sends them together."""
        by_ttl: dict[float | None, dict[bytes, bytes]] = {}
        for key, (value, ttl_seconds) in chunk.items():
            by_ttl.setdefault(ttl_seconds, {})[key] = value
        async with trio.open_nursery() as nursery:
            for ttl_seconds, items in by_ttl.items():
                nursery.start_soon(self._write, router, items, ttl_seconds)

    async def _write(self, router: Router, chunk: dict[bytes, bytes], ttl_seconds: float | None) -> None:
        failed: dict[bytes, tuple[str, ShardraftError]] = {}
        try:
            await router.put_many(chunk, ttl_seconds=ttl_seconds)
        except PartialWrite as error:
            failed = {key: (NOT_WRITTEN, each) for key, each in error.not_applied.items()}
            failed |= {key: (UNKNOWN, each) for key, each in error.unknown.items()}
        except ShardraftError as error:
            if len(chunk) > 1 and _is_about_one_record(error):
                # The call was refused as a whole because of one of its keys: find out which.
                for key, value in chunk.items():
                    await self._write(router, {key: value}, ttl_seconds)
                return
            failed = dict.fromkeys(chunk, (UNKNOWN if error.applied == "unknown" else NOT_WRITTEN, error))
        for key, value in chunk.items():
            self.advance(len(value))
            if key in failed:
                self._failed(key, *failed[key])
            else:
                self._succeeded(key, value)

    def _succeeded(self, key: bytes, value: bytes) -> None:
        self.failures.pop(key, None)
        self.written += 1
        self.bytes_written += len(key) + len(value)

    def _failed(self, what: Culprit, outcome: str, error: ShardraftError) -> None:
        self.failures[what] = (outcome, line_of(error))
        self.exit_code = max(self.exit_code, EXIT_UNKNOWN if outcome == UNKNOWN else exit_code_of(error))
        if not _is_about_one_record(error) and self.stopped is None:
            self.stopped = error
        elif len(self.failures) >= FAILURES_MAX and self.stopped is None:
            self.stopped = UnreadableSource(f"{FAILURES_MAX} records have failed")


def _is_about_one_record(error: ShardraftError) -> bool:
    """Whether other records may still be written: too large, no such key; but not: nobody answers."""
    return isinstance(error, ValueError | Conflict)


def prepared(
    records: Iterable[Record | BadRecord],
    prefix: bytes,
    excluded: Sequence[str],
    ttl_seconds: float | None,
    remarks: ImportWarnings,
) -> Iterator[Record | BadRecord]:
    """The records as the command line wants them stored."""
    seen: set[int] = set()
    for record in records:
        if isinstance(record, BadRecord):
            yield record
        elif excluded and is_excluded(os.fsdecode(record.key), excluded):
            remarks.add(EXCLUDED, record.key)
        else:
            if hash(record.key) in seen:
                remarks.add("left out: values that a later record of the same key replaces", record.key)
            elif len(seen) < KEYS_REMEMBERED_MAX:
                seen.add(hash(record.key))
            yield Record(prefix + record.key, record.value, record.ttl_seconds or ttl_seconds)
