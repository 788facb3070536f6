"""The bystander, and the programs that cause heavy work."""

from __future__ import annotations

import multiprocessing
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

from bench.systems import etcd_messages as messages
from shardraft_router.blocking import ShardraftError, open_router

LOCKS: Final = [b"lock-%d" % number for number in range(9)]
TTL_SECONDS: Final = 10
CALL_SECONDS_MAX: Final = 10
PAUSE_SECONDS: Final = 0.2
VALUE: Final = bytes(100)


class ShardraftClient:
    error: type[Exception] = ShardraftError

    def __init__(self, endpoints: list[str], certificates: Path, stack: ExitStack) -> None:
        router = open_router(endpoints, certificates=certificates, timeout_seconds=CALL_SECONDS_MAX)
        self._router, self._stack = stack.enter_context(router), stack

    def put(self, *keys: bytes) -> None:
        self._router.put_many(dict.fromkeys(keys, VALUE))

    def get(self, key: bytes) -> None:
        self._router.get(key)

    def hold_locks(self) -> Callable[[], int]:
        """Take ``LOCKS``, and return a function that counts the lost ones."""
        locks = ExitStack()
        self._stack.callback(self._release, locks)
        leases = [locks.enter_context(self._router.lock(name, ttl_seconds=TTL_SECONDS)) for name in LOCKS]
        return lambda: sum(lease.seconds_left <= 0 for lease in leases)

    def _release(self, locks: ExitStack) -> None:
        with suppress(ShardraftError):
            locks.close()


class EtcdClient:
    def __init__(self, endpoint: str, stack: ExitStack) -> None:
        import grpc

        self.error: type[Exception] = grpc.RpcError
        self._channel, self._stack = stack.enter_context(grpc.insecure_channel(endpoint)), stack

    def _call(self, method: str, request: bytes) -> bytes:
        return bytes(self._channel.unary_unary(method)(request, timeout=CALL_SECONDS_MAX))

    def put(self, *keys: bytes) -> None:
        self._call(messages.TXN, messages.txn_request([messages.put_request(key, VALUE) for key in keys], puts=True))

    def get(self, key: bytes) -> None:
        self._call(messages.RANGE, messages.get_request(key))

    def hold_locks(self) -> Callable[[], int]:
        """The locks share one lease. As in shardraft, they are lost once no renewal was confirmed for a whole TTL."""
        expiry = time.monotonic() + TTL_SECONDS
        lease = messages.read_lease(self._call(messages.LEASE_GRANT, messages.lease_request(TTL_SECONDS)))
        for name in LOCKS:
            self._call(messages.LOCK, messages.lock_request(name, lease))

        def renew() -> None:
            nonlocal expiry
            began, requests = time.monotonic(), iter([messages.keep_alive_request(lease)])
            with suppress(self.error):
                next(self._channel.stream_stream(messages.LEASE_KEEP_ALIVE)(requests, timeout=expiry - began))
                expiry = began + TTL_SECONDS

        _repeat(self._stack, renew, TTL_SECONDS / 3)
        return lambda: len(LOCKS) * (time.monotonic() > expiry)


Connect = Callable[[ExitStack], ShardraftClient | EtcdClient]


def _repeat(stack: ExitStack, action: Callable[[], None], pause_seconds: float) -> None:
    def run() -> None:
        while not is_over.wait(pause_seconds):
            action()

    is_over, thread = threading.Event(), threading.Thread(target=run)
    thread.start()
    stack.callback(thread.join)
    stack.callback(is_over.set)


class Bystander:
    """Holds ``LOCKS``, and keeps putting and getting keys. Its figures are complete once ``stack`` has closed."""

    def __init__(self, stack: ExitStack, connect: Connect) -> None:
        self.worst_seconds, self.failed_calls, self.lost_locks = 0.0, 0, 0
        self._client, self._numbers = connect(stack), count()
        self._count_lost = self._client.hold_locks()
        _repeat(stack, self._call, PAUSE_SECONDS)

    def _call(self) -> None:
        key = b"bystander/%d" % next(self._numbers)
        for call in (self._client.put, self._client.get):
            began = time.monotonic()
            try:
                call(key)
            except self._client.error:
                self.failed_calls += 1
            self.worst_seconds = max(self.worst_seconds, time.monotonic() - began)
        self.lost_locks = self._count_lost()

    def __str__(self) -> str:
        failed = f", {self.failed_calls} failed calls" if self.failed_calls else ""
        return f"{self.worst_seconds:.2f} s, {self.lost_locks} lost{failed}"


class Writers:
    """Processes that connect together at ``start``. Each puts ``batches`` times ``keys`` keys, and stays connected."""

    def __init__(self, stack: ExitStack, connect: Connect, processes: int, batches: int, keys: int) -> None:
        context = multiprocessing.get_context("forkserver")
        self._gate, self._written = context.Barrier(processes + 1), context.RawArray("i", processes)
        self._batches = processes * batches
        for number in range(processes):
            process = context.Process(target=_write, args=(connect, number, batches, keys, self._gate, self._written))
            process.start()
            stack.callback(process.kill)

    def start(self) -> Callable[[], float]:
        """Return a function that gives the share of the batches that are written."""
        self._gate.wait(60)
        return lambda: sum(self._written) / self._batches


def _write(connect: Connect, number: int, batches: int, keys: int, gate: threading.Barrier, written: Any) -> None:
    gate.wait()
    client = connect(ExitStack())
    while written[number] < batches:
        try:
            client.put(*[b"writer/%d/%d/%d" % (number, written[number], key) for key in range(keys)])
            written[number] += 1
        except client.error:
            time.sleep(1)
    signal.pause()
