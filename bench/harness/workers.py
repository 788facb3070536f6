"""Rows with many worker processes, each making one blocking call at a time, as under gunicorn or Celery."""

from __future__ import annotations

import multiprocessing
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from multiprocessing.connection import Connection
from random import Random
from typing import Any, Protocol, runtime_checkable

import anyio
import attrs

from bench.harness.keys import key_of, value_of
from bench.harness.load import Load
from bench.harness.ports import Client, Servers
from bench.harness.process import Meter, Usage
from bench.harness.rows import Row
from bench.harness.stage import Stage

LIST_MIXES = ("list", "first-keys", "page")
_LARGE_VALUE = Random(1).randbytes(100_000)
_KEYS_PER_WORKER = 40
_ACCOUNTS = {"bank": 1_000, "hot-bank": 3}

Tenure = tuple[int, int, int]
"""When a holder acquired and released a lock, in nanoseconds of the monotonic clock, and its fencing number."""


class BlockingClient(Protocol):
    """The client of one worker process."""

    def put(self, key: bytes, value: bytes, /) -> object: ...

    def get(self, key: bytes, /) -> bytes | None: ...

    def increment(self, key: bytes, /) -> int:
        """Add 1 and return the new value."""

    def transfer(self, source: bytes, target: bytes, /) -> None:
        """Read both balances (0 if absent) and move 1 atomically, retrying after conflicts."""

    def lock(self, name: bytes, /) -> Tenure:
        """Acquire and release the lock ``name``."""

    def scan(self, start: bytes, end: bytes, limit: int | None, /) -> list[tuple[bytes, bytes]]:
        """Return the first ``limit`` keys in [``start``, ``end``) with their values, or all of them for None."""


@runtime_checkable
class WorkerSystem(Protocol):
    """A system that supports the workloads with worker processes."""

    async def blocking_client(self, servers: Servers) -> Callable[[], BlockingClient]:
        """Return a picklable function that each worker calls to connect."""


@attrs.frozen(slots=True)
class _Report:
    latencies_ns: array[int]
    cpu_seconds: float


async def run_workers(stage: Stage, row: Row) -> tuple[Load, Usage, int, int]:
    """Run a row with workers. Returns the load, its resource usage, and the numbers of checked and wrong results."""
    assert isinstance(stage.system, WorkerSystem)
    await stage.write(listed_entries(row))
    with start_workers(await stage.system.blocking_client(stage.servers), row) as pipes:
        await run_all(pipes, 0)  # Returns when all are connected.
        await run_all(pipes, time.monotonic_ns() + int(row.warm_up_seconds * 1e9))
        meter = Meter(stage.servers.pids)
        meter.begin()
        reports: list[_Report] = await run_all(pipes, time.monotonic_ns() + int(row.seconds * 1e9))
        usage = meter.end()
        by_worker = await run_all(pipes, None)
    stage.servers.check()
    latencies = array("q", [latency for report in reports for latency in report.latencies_ns])
    cpu_seconds = sum(report.cpu_seconds for report in reports)
    others_share = max(0.0, usage.others_share - cpu_seconds / usage.seconds / multiprocessing.cpu_count())
    usage = attrs.evolve(usage, client_cpu_seconds=cpu_seconds, others_share=others_share)
    return Load(len(latencies), usage.seconds, latencies), usage, *await check_results(stage.client, row, by_worker)


async def check_results(client: Client, row: Row, by_worker: list[list[Any]]) -> tuple[int, int]:
    """Return the numbers of checked and of wrong results. ``client`` reads back what the workers wrote."""
    results = [result for each in by_worker for result in each]
    if row.mix in ("put", "large-put"):
        latest = dict(results)
        results = [_value(row, number) == await client.get(key) for key, number in latest.items()]
    elif row.mix in _ACCOUNTS:
        balances = Counter(target for _, target in results)
        balances.subtract(source for source, _ in results)
        results = [int(await client.get(key) or 0) == balances[key] for key in _accounts(row)]
    return len(results), count_wrong(row.mix, results)


def listed_entries(row: Row) -> list[tuple[bytes, bytes]]:
    """Return the keys and values that ``row`` lists, in key order. Rows of the same size share them."""
    return sorted((b"list-%d/%b" % (row.records, key), value_of(key)) for key in map(key_of, range(row.records)))


def _value(row: Row, number: int) -> bytes:
    key = key_of(number)
    return key + _LARGE_VALUE[len(key) :] if row.mix.startswith("large") else value_of(key)


def _accounts(row: Row) -> list[bytes]:
    # The number comes first, because keys that differ only in their last digit hash to the same shard.
    return [b"%d/%s" % (number, row.key.encode()) for number in range(_ACCOUNTS.get(row.mix, 0))]


def count_wrong(mix: str, results: list[Any]) -> int:
    """Return the number of results that violate the invariant of ``mix``.

    Lock tenures must not overlap, and their fencing numbers must not decrease. A counter must return each number
    exactly once. All other results must be True.
    """
    if mix == "lock":
        return sum(earlier[1] > later[0] or earlier[2] > later[2] for earlier, later in pairwise(sorted(results)))
    if mix in ("counter", "transfer", "cross-shard"):
        return len(set(range(1, len(results) + 1)) - set(results))
    return results.count(False)


@contextmanager
def start_workers(connect: Callable[[], BlockingClient], row: Row) -> Iterator[list[Connection]]:
    """Start the worker processes of ``row``, and yield a pipe to each, for ``run_all``."""
    context = multiprocessing.get_context("forkserver")
    # Importing in each worker would take longer than the row. A module that is not installed is skipped.
    context.set_forkserver_preload(["bench.harness.workloads", "bench.systems.shardraft", "bench.systems.etcd", "grpc"])
    pipes, processes = [], []
    try:
        for number in range(row.in_flight):
            ours, theirs = context.Pipe()
            pipes.append(ours)
            with theirs:
                process = context.Process(target=_work, args=(connect, row, number, theirs), daemon=True)
                process.start()
            processes.append(process)
        yield pipes
    finally:
        for process in processes:
            process.kill()
            process.join()
        for pipe in pipes:
            pipe.close()


async def run_all(pipes: list[Connection], end_ns: int | None) -> list[Any]:
    """Run all workers until ``end_ns`` and return their reports. With None, collect the results of all calls."""
    for pipe in pipes:
        pipe.send(end_ns)
    answers = []
    for pipe in pipes:
        await anyio.wait_readable(pipe.fileno())
        answers.append(pipe.recv())
        if isinstance(answers[-1], str):
            raise RuntimeError(f"a worker failed: {answers[-1]}")
    return answers


def _work(connect: Callable[[], BlockingClient], row: Row, number: int, pipe: Connection) -> None:
    results: list[object] = []
    try:
        call = _call_of(connect(), row, number)
        for end_ns in iter(pipe.recv, None):
            latencies, cpu_seconds = array("q"), time.process_time()
            while (start := time.monotonic_ns()) < end_ns:
                results.append(call(len(results)))
                latencies.append(time.monotonic_ns() - start)
            pipe.send(_Report(latencies, time.process_time() - cpu_seconds))
        pipe.send(results)
    except Exception as error:
        pipe.send(repr(error))


def list_call(client: BlockingClient, row: Row) -> Callable[[int], bool]:
    """Return the call of a row that lists keys. It returns whether the list was correct."""
    entries, end = listed_entries(row), b"list-%d0" % row.records
    limit = None if row.mix == "list" else row.batch

    def call(number: int) -> bool:
        first = number * row.batch % len(entries) if row.mix == "page" else 0
        expected = entries if limit is None else entries[first : first + limit]
        return client.scan(entries[first][0], end, limit) == expected

    return call


def _call_of(client: BlockingClient, row: Row, worker: int) -> Callable[[int], object]:
    if row.mix in LIST_MIXES:
        return list_call(client, row)
    count = _KEYS_PER_WORKER if row.mix in ("put", "get") else 1
    keys = [b"key-%04d-%07d" % (worker, number) for number in range(count)]
    values = [_value(row, number) for number in range(count)]
    for key, value in zip(keys, values, strict=True):
        client.put(key, value)
    shared, accounts, random = row.key.encode(), _accounts(row), Random(worker)

    def put(number: int) -> tuple[bytes, int]:
        key = keys[number % count]
        client.put(key, _value(row, number))
        return key, number

    def get(number: int) -> bool:
        return client.get(keys[number % count]) == values[number % count]

    def transfer(_: int) -> tuple[bytes, bytes]:
        source, target = random.sample(accounts, 2)
        client.transfer(source, target)
        return source, target

    calls: dict[str, Callable[[int], object]] = {
        "put": put,
        "get": get,
        "large-put": put,
        "large-get": get,
        "bank": transfer,
        "hot-bank": transfer,
        "counter": lambda _: client.increment(shared),
        "lock": lambda _: client.lock(shared),
    }
    return calls[row.mix]
