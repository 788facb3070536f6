"""The client processes of one system. They serve all rows, because starting them would take longer than a row."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Final

from bench.peers.ports import CALL_SECONDS_MAX, Client

WORKLOADS: Final = {
    "put": "put",
    "get": "get",
    "list-3": "list of 3 keys",
    "list-100": "list of 100 keys",
    "counter": "one shared counter",
    "lock": "one lock, acquired and released",
}
_KEYS_PER_WORKER: Final = 16
_LIBRARIES: Final = ["bench.peers.etcd", "grpc", "kazoo.client", "consul", "nats", "redis", "psycopg"]
"""The modules that are imported once for all workers, if they are installed."""


class WorkerError(Exception):
    """A call failed, did not end, or returned a wrong result."""


def _value(number: int) -> bytes:
    return b"%0256d" % number


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise WorkerError(f"a wrong result: {found!r:.80} instead of {expected!r:.80}")


class Caller:
    """The calls of one worker. Worker 0 also creates the keys that all share."""

    def __init__(self, client: Client, worker: int) -> None:
        self._client = client
        self._keys = [f"{number}-key-{worker}" for number in range(_KEYS_PER_WORKER)]
        self._written = dict.fromkeys(self._keys, _value(0))
        self._lists = {f"list-{size}": [_value(number) for number in range(size)] for size in (3, 100)}
        self._calls = 0
        shared = {f"{name}/{int(value):03}": value for name, values in self._lists.items() for value in values}
        for key, value in (self._written if worker else self._written | shared | {"counter": b"0"}).items():
            client.create(key, value)

    def call(self, workload: str) -> None:
        self._calls += 1
        key = self._keys[self._calls % _KEYS_PER_WORKER]
        if workload == "put":
            self._written[key] = _value(self._calls)
            self._client.put(key, self._written[key])
        elif workload == "get":
            _expect(self._client.get(key), self._written[key])
        elif workload == "counter":
            self._client.increment("counter")
        elif workload == "lock":
            self._client.lock("lock")
        else:
            _expect(sorted(self._client.values_in(workload)), self._lists[workload])

    def verify(self, increments: int) -> None:
        for key, value in (self._written | {"counter": b"%d" % increments}).items():
            _expect(self._client.get(key), value)


def _work(connect: Callable[[], Client], worker: int, pipe: Connection) -> None:
    """Answer each workload and end time with the number of calls. The last message is the expected counter."""
    try:
        caller = Caller(connect(), worker)
        pipe.send(0)
        while isinstance(message := pipe.recv(), tuple):
            (workload, end), calls = message, 0
            while not calls or time.monotonic() < end:
                caller.call(workload)
                calls += 1
            pipe.send(calls)
        caller.verify(message)
        pipe.send(0)
    except Exception as error:
        pipe.send(repr(error))


class Workers:
    """Starts ``count`` processes, which ``stack`` ends."""

    def __init__(self, name: str, connect: Callable[[], Client], count: int, stack: ExitStack) -> None:
        self._name = name
        self._pipes: list[Connection] = []
        self._increments = 0
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(_LIBRARIES)
        for worker in range(count):
            ours, theirs = context.Pipe()
            self._pipes.append(stack.enter_context(ours))
            with theirs:
                process = context.Process(target=_work, args=(connect, worker, theirs), daemon=True)
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        self._collect(count, 0)

    def rate(self, workload: str, processes: int, seconds: float) -> float:
        """Run one round, and return its calls per second."""
        began = time.monotonic()
        for pipe in self._pipes[:processes]:
            pipe.send((workload, began + seconds))
        calls = self._collect(processes, seconds)
        self._increments += calls if workload == "counter" else 0
        return calls / (time.monotonic() - began)

    def verify(self) -> None:
        """Read back the counter and the last puts. This ends the workers."""
        for pipe in self._pipes:
            pipe.send(self._increments)
        self._collect(len(self._pipes), 0)

    def _collect(self, processes: int, seconds: float) -> int:
        calls = 0
        for pipe in self._pipes[:processes]:
            answer = pipe.recv() if pipe.poll(seconds + 2 * CALL_SECONDS_MAX) else "a call did not end"
            if isinstance(answer, str):
                raise WorkerError(f"{self._name}: {answer}")
            calls += answer
        return calls
